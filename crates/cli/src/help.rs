//! The overview that `mangrove --help` prints, and the tips for commands and options that other stores have.

use clap::Command;
use clap::builder::Styles;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// The commands by task. Clap cannot group subcommands. Each summary fits a line of 80 columns.
const GROUPS: &[(&str, &[(&str, &str)])] = &[
    (
        "Set up and run",
        &[
            ("dev", "Run a local cluster to try out Mangrove"),
            ("init", "Write the files for a secure cluster, or for one node"),
            ("serve", "Run one node"),
            ("token", "Manage access tokens"),
            ("quota", "Limit the bytes under a prefix"),
            ("secret", "Generate a cluster secret"),
        ],
    ),
    (
        "Read and write",
        &[
            ("get", "Read a value"),
            ("put", "Write a value, a hash field or a set element"),
            ("edit", "Edit a value in your editor"),
            ("delete", "Delete a key, or all keys with a prefix"),
            ("list", "List keys"),
            ("usage", "Show keys and bytes by folder"),
            ("watch", "Print changes as they happen"),
            ("incr", "Add to a counter"),
            ("expire", "Change a key's time to live"),
            ("batch", "Run many operations from JSON"),
            ("lock", "Run a command while holding a lock"),
            ("bundle", "Put a directory on every server, in stages, and take it back"),
        ],
    ),
    (
        "Check the cluster",
        &[
            ("status", "Show the members, and whether they hold the same data"),
            ("health", "Check whether a node is ready"),
            ("verify", "Compare the data of all members"),
            ("diff", "Show which keys differ between two nodes"),
            ("repairs", "Show a node's repair sessions"),
            ("upgrade-check", "Check whether a node can be restarted with this version now"),
        ],
    ),
    (
        "Manage nodes",
        &[
            ("members", "List the members and the removed nodes"),
            ("followers", "List, wait for or reset the followers"),
            ("leave", "Make a member hand over its data and leave"),
            ("evict", "Permanently remove a member that is down"),
            ("scale-down", "Make the members with the highest numbers leave"),
            ("repair", "Start a repair between two members now"),
            ("convert", "Compact a stopped node's data, or change its storage engine"),
        ],
    ),
    (
        "Back up and recover",
        &[
            ("export", "Back up keys to a file or a directory"),
            ("import", "Restore a backup, or import from Consul, etcd or a directory"),
            ("history", "Show who changed a key, and its earlier values"),
            ("undo", "Undo a range delete or a recorded write"),
            ("quarantine", "Recover values that only a removed or restored node had"),
            ("salvage", "Export the readable keys of a damaged store"),
            ("accept-loss", "Declare the members' data valid again after a loss"),
        ],
    ),
    (
        "Test",
        &[
            ("drill", "Inject a fault into a node"),
            ("bench", "Run a benchmark"),
            ("simulate", "Simulate clusters with faults"),
        ],
    ),
    (
        "Get help",
        &[
            ("help", "Explain a command and its options, as in: mangrove help put"),
            ("man", "Print or write the man pages"),
            ("completions", "Print a shell completion script"),
        ],
    ),
];

const EXAMPLES: &[&str] = &[
    "mangrove dev",
    "mangrove put flags/theme dark",
    "mangrove list flags/ --values",
    "mangrove export backup.mangrove",
    "mangrove init --hosts a.example,b.example,c.example cluster",
];

const MANUAL: &str = "  Start at docs/README.md, in the release archive or the source.
  The Debian package installs it in /usr/share/doc/mangrove/.";

/// Words that users try as commands, and what they should run. Clap suggests only similar spellings.
const SYNONYMS: &[(&[&str], &str)] = &[
    (&["backup", "snapshot", "dump", "save"], "`mangrove export FILE`"),
    (&["restore", "load"], "`mangrove import FILE`, or `mangrove undo` for a recent change"),
    (&["set"], "`mangrove put KEY VALUE`"),
    (&["rm", "del"], "`mangrove delete KEY`"),
    (&["ls", "keys", "scan"], "`mangrove list`"),
    (&["start", "run"], "`mangrove serve`, or `mangrove dev` for a trial"),
    (&["join"], "`mangrove serve --join ADDRESS`"),
    (&["version"], "`mangrove --version`"),
    (&["kv"], "the command without `kv`, as in `mangrove get KEY`"),
    (&["lease"], "`mangrove put KEY VALUE --ttl 60s`, and renew it with `mangrove expire KEY 60s`"),
    (
        &["ttl"],
        "`mangrove get KEY --siblings` to see when a key expires, and `mangrove expire` to change that",
    ),
    (&["elect", "flock"], "`mangrove lock KEY -- COMMAND`"),
];

/// A command, arguments that users try with it, and what they should run.
const MISTAKEN_ARGUMENTS: &[(&str, &[&str], &str)] = &[
    ("get", &["--prefix", "--recurse", "-recurse"], "`mangrove list PREFIX --values`"),
    ("delete", &["--recurse", "-recurse"], "`mangrove delete --prefix PREFIX`"),
    (
        "drill",
        &["stop", "end", "cancel", "heal"],
        "`mangrove drill isolate --node NAME --for 1s`, which replaces the running drill",
    ),
];

/// Returns clap's help template for the top-level command.
pub(crate) fn template() -> String {
    let styles = Styles::default();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let heading = |title: &str| format!("\n{header}{title}:{header:#}\n");
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (title, commands) in GROUPS {
        text += &heading(title);
        text.extend(
            commands.iter().map(|(name, summary)| format!("  {literal}{name:<13}{literal:#}  {summary}\n")),
        );
    }
    text += &format!("{}{{options}}\n{}", heading("Options"), heading("Examples"));
    text.extend(EXAMPLES.iter().map(|example| format!("  {example}\n")));
    text + &heading("Manual") + MANUAL + "{after-help}"
}

/// Replaces clap's suggestion if the program's `arguments` follow the habits of another tool.
pub(crate) fn add_tip(mut error: Error, root: &Command, arguments: &[String]) -> Error {
    let is_unknown = matches!(error.kind(), ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument);
    if let Some(advice) = find_advice(root, arguments).filter(|_| is_unknown) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![format!("use {advice}").into()]));
    }
    error
}

fn find_advice(root: &Command, arguments: &[String]) -> Option<String> {
    let (name, rest) = arguments.split_first()?;
    let Some(command) = root.find_subcommand(name) else {
        return SYNONYMS
            .iter()
            .find(|(words, _)| words.contains(&name.as_str()))
            .map(|(_, advice)| (*advice).to_owned());
    };
    let mut words = rest.iter().take_while(|word| *word != "--").filter_map(|word| word.split('=').next());
    words.find_map(|word| {
        let known =
            MISTAKEN_ARGUMENTS.iter().find(|(owner, words, _)| owner == name && words.contains(&word));
        known.map(|(_, _, advice)| (*advice).to_owned()).or_else(|| suggest_second_hyphen(command, word))
    })
}

/// Go programs accept a long option with one hyphen.
fn suggest_second_hyphen(command: &Command, word: &str) -> Option<String> {
    let name = word.strip_prefix('-')?;
    let is_long_option = command.get_arguments().any(|argument| argument.get_long() == Some(name));
    is_long_option.then(|| format!("`--{name}`, with two hyphens"))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::commands::CommandLine;

    #[test]
    fn every_command_is_in_one_group_and_is_no_synonym() {
        let root = CommandLine::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut names: Vec<&str> = visible.map(Command::get_name).chain(["help"]).collect();
        let mut grouped: Vec<&str> =
            GROUPS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
        for word in SYNONYMS.iter().flat_map(|(words, _)| *words) {
            assert!(root.find_subcommand(word).is_none(), "{word}");
        }
    }

    #[test]
    fn examples_are_valid_commands() {
        for example in EXAMPLES {
            CommandLine::try_parse_from(example.split(' ')).unwrap();
        }
    }
}

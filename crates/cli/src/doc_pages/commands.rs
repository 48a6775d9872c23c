//! Generates docs/reference/commands.md from the help texts, and tests that the page is up to date.
//!
//! Shared options are listed once. The settings of `serve` appear only in docs/reference/configuration.md.

use clap::{Arg, Args, Command, CommandFactory};
use command::error::EXIT_CODES;
use settings::SettingFlags;

use crate::commands::CommandLine;
use crate::endpoint::EndpointArgs;

const HEADER: &str = "\
# Commands

All commands of `mangrove`, with their arguments and options. This page is generated from the help texts: `mangrove COMMAND --help`
prints the same text.

| to get | run |
|---|---|
| manual pages | `mangrove man --dir DIR` |
| completions for a shell | `mangrove completions bash` (or `zsh`, `fish`, `elvish`, `powershell`) |
| the version | `mangrove --version` |

";

const CONVENTIONS: &str = "
## Keys, values and output

- **Output.** Results go to stdout, everything else to stderr. On a terminal you see tables, colours and progress bars. In a
  pipe you get plain text. Programs should use `--json`. `NO_COLOR=1` turns colours off, `CLICOLOR_FORCE=1` keeps them in a pipe.
- **Control characters.** A terminal gets an escape in place of invalid UTF-8, a bidirectional control, and any other control character
  except newline and tab. JSON keeps its meaning. For the exact bytes of a value, use a pipe or a file.
- **Keys.** Commands print keys percent-encoded, and accept them in the same form. Only `%` itself must be written as `%25`.
- **Hyphens.** A key or value may begin with a hyphen: `mangrove put k -5`. If it looks like an option (`--word`), write `--` first:
  `mangrove put -- KEY \"$VALUE\"` stores whatever the variable holds. To pass such text to an option, use `=`: `--prefix=--word`.
  Because `get` has the option `-oFILE`, it needs `--` before any key that begins with a hyphen, except a number.

## Exit codes

| code | meaning |
|---|---|
";

const ENDPOINT_OPTIONS_HEADER: &str = "
With `--if-match` or `--if-none-match`, a write exits with 1 if its condition is not met or `expire` finds no key, and with 2 if it fails for
another reason, such as a missing majority. After 2, the message says if the write may have been stored.

## Connection options

Every command that connects to nodes has these options. They are not repeated below.

```text
";

const ENDPOINT_OPTIONS_FOOTER: &str = "\
```

- Without `--endpoint` a command connects to the node on this machine. It finds the address in `MANGROVE_HTTP`, `MANGROVE_HTTP_CERT` and the
  settings file that `MANGROVE_CONFIG` names. If none of them is set, it uses `http://127.0.0.1:7710`.
- With several endpoints, a command tries the next one if a node fails or takes longer than `--next-after`.
- Commands that read or write data prefer a node that reaches a majority of the members and is not catching up, and otherwise use any.
  Commands about nodes, such as `status`, `health`, `drill` and `evict`, use the first node that responds, even if it is cut off.
- A command uses [the proxy in `HTTPS_PROXY`](proxies.md#a-forward-proxy) for the nodes that it cannot reach directly.
";

/// The maximum width of help text on the page, in characters.
const HELP_WIDTH: usize = 100;

fn commands_page() -> String {
    let mut root_command = CommandLine::command().disable_help_subcommand(true);
    root_command.build();
    let mut text = HEADER.to_owned();
    text.push_str("| command | |\n|---|---|\n");
    text.extend(root_command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).map(index_row));
    text.push_str(CONVENTIONS);
    text.extend(EXIT_CODES.iter().map(|(code, meaning)| format!("| {code} | {meaning} |\n")));
    let endpoint_options = EndpointArgs::augment_args(Command::new("shared")).disable_help_flag(true);
    let options = endpoint_options
        .clone()
        .mut_args(with_full_help)
        .help_template("{options}")
        .term_width(HELP_WIDTH)
        .render_help();
    text.push_str(&format!(
        "{ENDPOINT_OPTIONS_HEADER}{}\n{ENDPOINT_OPTIONS_FOOTER}",
        trim_line_ends(&options.to_string())
    ));
    let settings = SettingFlags::augment_args(Command::new("settings"));
    let shared = SharedOptions { endpoint_options, settings };
    for command in root_command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        append_command(&mut text, command, 2, &shared);
    }
    text
}

/// Returns the command's row in the index table.
fn index_row(command: &Command) -> String {
    let name = command.get_name();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("| [`{name}`](#mangrove-{name}) | {} |\n", about.replace('|', "\\|"))
}

/// Options that are documented in one place instead of under each command.
struct SharedOptions {
    endpoint_options: Command,
    settings: Command,
}

/// Returns whether `command` has `option`. The help text is compared too, because unrelated options can share
/// an ID.
fn has_option(command: &Command, option: &Arg) -> bool {
    let is_same = |other: &Arg| other.get_id() == option.get_id() && other.get_help() == option.get_help();
    command.get_arguments().any(is_same)
}

/// Appends the sections for `command` and its subcommands. `level` is the Markdown heading level.
fn append_command(text: &mut String, command: &Command, level: usize, shared: &SharedOptions) {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let usage = command.clone().render_usage().to_string();
    let about = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
    let has_endpoint_options =
        shared.endpoint_options.get_arguments().all(|option| has_option(command, option));
    let adjust_option = |option: Arg| {
        let hidden = option.get_id() == "help"
            || (has_endpoint_options && has_option(&shared.endpoint_options, &option))
            || has_option(&shared.settings, &option);
        if hidden { option.hide(true) } else { with_full_help(option) }
    };
    let documented_command =
        command.clone().about(about).override_usage(usage.trim_start_matches("Usage: ").to_owned());
    let help = documented_command.mut_args(adjust_option).term_width(HELP_WIDTH).render_help().to_string();
    text.push_str(&format!("\n{} {name}\n\n```text\n{}\n```\n", "#".repeat(level), trim_line_ends(&help)));
    if has_endpoint_options {
        text.push_str("\nIt also has the [connection options](#connection-options).\n");
    }
    if command.get_arguments().any(|option| has_option(&shared.settings, option)) {
        text.push_str("\nAll other options of this command are [settings](configuration.md).\n");
    }
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        append_command(text, subcommand, 3, shared);
    }
}

/// Copies the long help (`--help`) of `option` into its short help (`-h`). The page uses the layout of `-h`,
/// which is more compact, but needs the full text.
fn with_full_help(option: Arg) -> Arg {
    let help = option.get_long_help().or(option.get_help()).map(ToString::to_string).unwrap_or_default();
    let choices = option.get_possible_values();
    let descriptions =
        choices.iter().filter_map(|choice| Some(format!("{}: {}", choice.get_name(), choice.get_help()?)));
    let descriptions: Vec<String> = descriptions.collect();
    if descriptions.is_empty() {
        return option.help(help);
    }
    option.hide_possible_values(true).help(format!("{help}. {}", descriptions.join("; ")))
}

fn trim_line_ends(text: &str) -> String {
    let lines: Vec<&str> = text.trim_end().lines().map(str::trim_end).collect();
    lines.join("\n")
}

#[test]
fn commands_page_is_up_to_date() {
    super::assert_up_to_date("reference/commands.md", &commands_page());
}

#[test]
fn commands_page_lists_shared_options_once() {
    let page = commands_page();
    assert_eq!(page.matches("--next-after <DURATION>").count(), 1);
    assert_eq!(page.matches("--fanout <MEMBERS>").count(), 0, "settings belong in configuration.md");
    for option in ["--print-config", "--if-none-match <ETAG>", "--scenario <SCENARIO>"] {
        assert!(page.contains(option), "{option}");
    }
}

//! docs/commands.md, made from the help texts. The test below keeps it so.
//!
//! Options that many commands share stand once, and the settings of `serve` in docs/configuration.md alone.

use clap::{Arg, Args, Command, CommandFactory};

use super::CommandLine;
use super::endpoint::Endpoints;
use crate::exit::EXIT_CODES;
use crate::pages;
use crate::settings::Flags;

const HEAD: &str = "\
# Commands

All commands of `mangrove`, with their arguments and options. This page is generated from the program: `mangrove COMMAND --help`
prints the same text.

| to get | run |
|---|---|
| manual pages | `mangrove man --dir DIR` |
| completions for a shell | `mangrove completions bash` (or `zsh`, `fish`, `elvish`, `powershell`) |
| the version | `mangrove --version` |

";

const RULES: &str = "
## Keys, values and output

- **Output.** Results go to stdout, everything else to stderr. On a terminal you see tables, colours and progress bars. In a
  pipe you get plain text. Programs should use `--json`. `NO_COLOR=1` turns colours off, `CLICOLOR_FORCE=1` keeps them in a pipe.
- **Keys.** Commands print keys percent-encoded, and take them in the same form. Only `%` itself must be written as `%25`.
- **Hyphens.** A key or value may begin with a hyphen: `mangrove put k -5`. If it looks like an option (`--word`), write `--` first:
  `mangrove put -- KEY \"$VALUE\"` stores whatever the variable holds. To give such a text to an option, use `=`: `--prefix=--word`.
  `get` needs the `--` before every key that begins with a hyphen, unless it is a number, because `-oFILE` is an option of `get`.

## Exit codes

| code | meaning |
|---|---|
";

const SHARED: &str = "
## Options for asking nodes

Every command that asks nodes has these options. They are not repeated below.

```text
";

const NEARBY: &str = "\
```

- Without `--endpoint` a command asks the node on this machine. It finds the address in `MANGROVE_HTTP`, `MANGROVE_HTTP_CERT` and the
  settings file that `MANGROVE_CONFIG` names. If none of them is set, it uses `http://127.0.0.1:7710`.
- With several endpoints, a command asks the next one if one cannot answer, or takes longer than `--next-after`.
";

/// The widest line of help texts here, in characters.
const WIDTH: usize = 100;

fn page() -> String {
    let mut program = CommandLine::command().disable_help_subcommand(true);
    program.build();
    let mut text = HEAD.to_owned();
    text.push_str("| command | |\n|---|---|\n");
    text.extend(program.get_subcommands().filter(|inner| !inner.is_hide_set()).map(row));
    text.push_str(RULES);
    text.extend(EXIT_CODES.iter().map(|(code, meaning)| format!("| {code} | {meaning} |\n")));
    let shared = Endpoints::augment_args(Command::new("shared")).disable_help_flag(true);
    let options = shared.clone().mut_args(whole).help_template("{options}").term_width(WIDTH).render_help();
    text.push_str(&format!("{SHARED}{}\n{NEARBY}", trimmed(&options.to_string())));
    let settings = Flags::augment_args(Command::new("settings"));
    let elsewhere = Elsewhere { shared, settings };
    for command in program.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        add(&mut text, command, 2, &elsewhere);
    }
    text
}

/// A command in the first table: its name as a link, and what it does.
fn row(command: &Command) -> String {
    let name = command.get_name();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("| [`{name}`](#mangrove-{name}) | {} |\n", about.replace('|', "\\|"))
}

/// Options that have a place of their own.
struct Elsewhere {
    shared: Command,
    settings: Command,
}

/// Whether a command has this very option, and not another one of its name.
fn has(command: &Command, option: &Arg) -> bool {
    let same = |other: &Arg| other.get_id() == option.get_id() && other.get_help() == option.get_help();
    command.get_arguments().any(same)
}

fn add(text: &mut String, command: &Command, level: usize, elsewhere: &Elsewhere) {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let usage = command.clone().render_usage().to_string();
    let about = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
    let here = |option: Arg| {
        let hidden =
            option.get_id() == "help" || has(&elsewhere.shared, &option) || has(&elsewhere.settings, &option);
        if hidden { option.hide(true) } else { whole(option) }
    };
    let shown = command.clone().about(about).override_usage(usage.trim_start_matches("Usage: ").to_owned());
    let help = shown.mut_args(here).term_width(WIDTH).render_help().to_string();
    text.push_str(&format!("\n{} {name}\n\n```text\n{}\n```\n", "#".repeat(level), trimmed(&help)));
    if command.get_arguments().any(|option| has(&elsewhere.shared, option)) {
        text.push_str("\nIt also has the [options for asking nodes](#options-for-asking-nodes).\n");
    }
    if command.get_arguments().any(|option| has(&elsewhere.settings, option)) {
        text.push_str("\nAll other options of this command are [settings](configuration.md).\n");
    }
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        add(text, inner, 3, elsewhere);
    }
}

/// An option with all that `--help` says of it, in the narrower form of `-h`.
fn whole(option: Arg) -> Arg {
    let help = option.get_long_help().or(option.get_help()).map(ToString::to_string).unwrap_or_default();
    let words = option.get_possible_values();
    let explained =
        words.iter().filter_map(|word| Some(format!("{}: {}", word.get_name(), word.get_help()?)));
    let explained: Vec<String> = explained.collect();
    if explained.is_empty() {
        return option.help(help);
    }
    option.hide_possible_values(true).help(format!("{help}. {}", explained.join("; ")))
}

/// Without blanks at the ends of lines.
fn trimmed(text: &str) -> String {
    let lines: Vec<&str> = text.trim_end().lines().map(str::trim_end).collect();
    lines.join("\n")
}

#[test]
fn the_commands_page_is_what_the_program_says() {
    pages::hold("commands.md", &page());
}

#[test]
fn the_commands_page_has_every_option_once_where_it_belongs() {
    let page = page();
    assert_eq!(page.matches("--next-after <DURATION>").count(), 1);
    assert_eq!(page.matches("--fanout <MEMBERS>").count(), 0, "a setting is in configuration.md");
    for option in ["--print-config", "--if-none-match <ETAG>", "--scenario <SCENARIO>"] {
        assert!(page.contains(option), "{option}");
    }
}

//! A golden-file test: checks that every command, flag and exit code listed in `tests/frozen/commands.txt`
//! still exists. They are *frozen* because users' scripts depend on them.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};
use command::error::{CliError, EXIT_CODES, EXIT_INTERRUPTED};
use command::exit::FatalError;
use test_support::frozen_lines::check_frozen;

use crate::commands::CommandLine;
use crate::endpoint;

#[test]
fn frozen_commands_and_flags_still_exist() {
    let mut command = CommandLine::command();
    command.build();
    let mut current_lines: BTreeSet<String> =
        EXIT_CODES.iter().map(|(code, _)| format!("exit code {code}")).collect();
    current_lines.extend(exit_cases().map(|(meaning, code)| format!("exit code {code}: {meaning}")));
    // This variable has no corresponding flag, so clap does not list it.
    current_lines.insert(format!("access token by {}", endpoint::ACCESS_TOKEN_VARIABLE));
    collect_lines(&command, "mangrove", &mut current_lines);
    let missing_lines_report = check_frozen("commands.txt", &current_lines);
    assert!(missing_lines_report.is_empty(), "{missing_lines_report}");
}

/// Returns each way in which the process can exit, with its exit code. The labels must match the golden file.
fn exit_cases() -> [(&'static str, u8); 10] {
    let node_exit_code = |fatal: FatalError| CliError::from(fatal).exit_code();
    [
        ("broken pipe", CliError::BrokenPipe.exit_code()),
        ("command failed", CliError::Failed(String::new()).exit_code()),
        ("requested check failed", CliError::CheckFailed.exit_code()),
        ("node failed", node_exit_code(FatalError::Failed(String::new()))),
        ("refused before any attempt", CliError::Refused(String::new()).exit_code()),
        ("data directory in use", node_exit_code(FatalError::DataDirInUse { path: "data".into() })),
        ("partial success", CliError::Partial(String::new()).exit_code()),
        ("stopped by a second signal", EXIT_INTERRUPTED),
        ("lock not obtained", command::error::EXIT_LOCK_NOT_OBTAINED),
        ("lock lost", command::error::EXIT_LOCK_LOST),
    ]
}

/// Adds a line for every subcommand and argument of `command`, including aliases. Further lines record each
/// argument's possible values (`: VALUE`) and environment variable (`by VARIABLE`), and the command's
/// required arguments (`needs [...]`).
fn collect_lines(command: &Command, command_path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(command_path.to_owned());
    for subcommand in command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
    {
        for spelling in std::iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            collect_lines(subcommand, &format!("{command_path} {spelling}"), lines);
        }
    }
    let arguments = || command.get_arguments().filter(|argument| !argument.is_hide_set());
    for argument in arguments() {
        for spelling in spellings(argument) {
            lines.insert(format!("{command_path} {spelling}{}", value_suffix(argument)));
            let choices = argument.get_possible_values();
            lines.extend(
                choices.iter().map(|choice| format!("{command_path} {spelling}: {}", choice.get_name())),
            );
            lines.extend(
                argument
                    .get_env()
                    .map(|variable| format!("{command_path} {spelling} by {}", variable.display())),
            );
        }
    }
    let required = arguments().filter(|argument| argument.is_required_set());
    lines.insert(format!(
        "{command_path} needs {:?}",
        required.filter_map(|argument| spellings(argument).pop()).collect::<Vec<_>>()
    ));
}

/// Returns each way to pass `argument`: its short and long flags with their aliases, or its position.
fn spellings(argument: &Arg) -> Vec<String> {
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
    let short =
        argument.get_short().into_iter().chain(argument.get_all_short_aliases().into_iter().flatten());
    let position = argument.get_index().map(|position| format!("argument {position}"));
    let flags = short.map(|short| format!("-{short}")).chain(long.map(|long| format!("--{long}")));
    flags.chain(position).collect()
}

fn value_suffix(argument: &Arg) -> &'static str {
    let value_is_optional = argument.get_num_args().is_some_and(|values| values.min_values() == 0);
    match argument.get_action().takes_values() {
        true if value_is_optional => " [=VALUE]",
        true => " VALUE",
        false => "",
    }
}

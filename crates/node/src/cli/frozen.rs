//! Commands and their flags, held to those that were promised: see `tests/frozen`.

use std::collections::BTreeSet;

use clap::{Arg, Command};

use super::*;
use crate::exit::{EXIT_INTERRUPTED, Fatal};
use crate::lines;

#[test]
fn every_command_and_flag_that_was_promised_is_there() {
    let mut command = CommandLine::command();
    command.build();
    let mut today: BTreeSet<String> =
        EXIT_CODES.iter().map(|(code, _)| format!("exit code {code}")).collect();
    today.extend(endings().map(|(meaning, code)| format!("exit code {code}: {meaning}")));
    // No flag stands for it.
    today.insert(format!("access token by {}", endpoint::TOKEN));
    says(&command, "mangrove", &mut today);
    let broken = lines::broken("commands.txt", &today);
    assert!(broken.is_empty(), "{broken}");
}

/// Each way in which the program ends, and its exit code.
fn endings() -> [(&'static str, u8); 8] {
    let of_node = |fatal: Fatal| CliError::from(fatal).exit_code();
    [
        ("the reader of the output has gone", CliError::BrokenPipe.exit_code()),
        ("a command failed", CliError::Failed(String::new()).exit_code()),
        ("what was compared differs", CliError::Differs.exit_code()),
        ("a node failed", of_node(Fatal::Failed(String::new()))),
        ("nothing was tried", CliError::Refused(String::new()).exit_code()),
        ("a node may not start", of_node(Fatal::DataDirInUse { path: "data".into() })),
        ("done in part", CliError::Partial(String::new()).exit_code()),
        ("stopped by a second signal", EXIT_INTERRUPTED),
    ]
}

/// All that one may type: by its present names and by former ones that are still taken.
fn says(command: &Command, name: &str, lines: &mut BTreeSet<String>) {
    lines.insert(name.to_owned());
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set() && inner.get_name() != "help")
    {
        for called in std::iter::once(inner.get_name()).chain(inner.get_all_aliases()) {
            says(inner, &format!("{name} {called}"), lines);
        }
    }
    let arguments = || command.get_arguments().filter(|argument| !argument.is_hide_set());
    for argument in arguments() {
        for called in names(argument) {
            lines.insert(format!("{name} {called}{}", takes(argument)));
            let words = argument.get_possible_values();
            lines.extend(words.iter().map(|word| format!("{name} {called}: {}", word.get_name())));
            lines.extend(
                argument.get_env().map(|variable| format!("{name} {called} by {}", variable.display())),
            );
        }
    }
    let needed = arguments().filter(|argument| argument.is_required_set());
    lines.insert(format!("{name} needs {:?}", needed.filter_map(|one| names(one).pop()).collect::<Vec<_>>()));
}

fn names(argument: &Arg) -> Vec<String> {
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
    let short =
        argument.get_short().into_iter().chain(argument.get_all_short_aliases().into_iter().flatten());
    let place = argument.get_index().map(|place| format!("argument {place}"));
    let flags = short.map(|short| format!("-{short}")).chain(long.map(|long| format!("--{long}")));
    flags.chain(place).collect()
}

fn takes(argument: &Arg) -> &'static str {
    let may_stand_alone = argument.get_num_args().is_some_and(|values| values.min_values() == 0);
    match argument.get_action().takes_values() {
        true if may_stand_alone => " [=VALUE]",
        true => " VALUE",
        false => "",
    }
}

//! `mangrove completions` and `mangrove man`: generate shell completions and man pages from the clap
//! definitions.

use std::path::PathBuf;

use clap::{Args, Command, ValueHint};
use clap_complete::Shell;
use command::error::CliError;
use command::output;

/// Print a shell completion script
///
/// bash: mangrove completions bash > ~/.local/share/bash-completion/completions/mangrove
///
/// zsh: mangrove completions zsh > DIR/_mangrove, for a DIR in $fpath
///
/// fish: mangrove completions fish > ~/.config/fish/completions/mangrove.fish
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell to generate completions for
    shell: Shell,
}

pub(crate) fn completions(arguments: &CompletionsArgs, mut command: Command) -> Result<(), CliError> {
    let name = command.get_name().to_owned();
    // The generator cannot report a closed pipe, so it writes to a buffer first.
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut command, name, &mut script);
    output::print(script)
}

/// Print the man page, or write man pages for all commands
///
/// To read the page directly: mangrove man | man -l -
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Write one page per command to this directory, creating it if necessary
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,
}

pub(crate) fn man(arguments: &ManArgs, command: Command) -> Result<(), CliError> {
    // The command `help` has no page.
    let command = command.disable_help_subcommand(true);
    let Some(dir) = &arguments.dir else {
        let mut page = Vec::new();
        let result = clap_mangen::Man::new(command).render(&mut page);
        result.map_err(|error| CliError::Failed(format!("cannot generate the man page: {error}")))?;
        return output::print(page);
    };
    let result = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir));
    result.map_err(|error| CliError::Failed(format!("{} is not writable: {error}", dir.display())))?;
    output::print_stderr(&format!(
        "wrote the pages to {dir}; read one with: man {dir}/mangrove.1",
        dir = dir.display()
    ));
    Ok(())
}

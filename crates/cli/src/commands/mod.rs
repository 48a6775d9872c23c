//! The subcommands. Each has its own module, and [`run`] dispatches to them.
//!
//! No command imports another. What two of them share belongs in a lower layer.

mod accept_loss;
mod batch;
mod bench;
mod bundle;
mod convert;
mod delete;
mod dev;
mod diff;
mod drill;
mod edit;
mod evict;
mod export;
mod followers;
mod get;
mod health;
mod history;
mod import;
mod init;
mod leave;
mod list;
mod lock;
mod manual;
mod members;
pub(crate) mod put;
mod quarantine;
mod quota;
mod repair;
mod repairs;
mod salvage;
mod scale_down;
mod secret;
mod serve;
mod status;
mod token;
mod undo;
mod update;
mod upgrade_check;
mod usage;
mod verify;
mod watch;

use std::ffi::{OsStr, OsString};

use ::bench::simulate;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use command::error::{CliError, EXIT_CODES};
use command::job::{self, Caller};
use settings::values::with_path_expansion;
use tokio::runtime::Builder;

pub use self::convert::ConvertArgs;
pub use self::salvage::SalvageArgs;
pub use self::serve::ServeArgs;
use crate::arguments::keys;
use crate::help;

/// Mangrove: a replicated key-value store whose replicas verify that they are identical.
#[derive(Debug, Parser)]
#[command(name = "mangrove", version, arg_required_else_help = true, after_help = exit_codes_help())]
#[command(help_template = help::template())]
pub(crate) struct CommandLine {
    #[command(subcommand)]
    command: TopCommand,
}

#[derive(Debug, Subcommand)]
enum TopCommand {
    // `serve` builds its own runtime, because the right one depends on the node's settings.
    Serve(Box<serve::ServeArgs>),
    // `lock` needs none, because it only waits for its supervisor.
    Lock(Box<lock::LockArgs>),
    #[command(flatten)]
    Other(Box<Command>),
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(init::InitArgs),
    Secret(secret::SecretArgs),
    Token(token::TokenArgs),
    Quota(quota::QuotaArgs),
    Dev(dev::DevArgs),
    Put(put::PutArgs),
    Get(get::GetArgs),
    Edit(edit::EditArgs),
    Delete(delete::DeleteArgs),
    Incr(update::IncrArgs),
    Expire(update::ExpireArgs),
    List(list::ListArgs),
    Usage(usage::UsageArgs),
    Watch(watch::WatchArgs),
    Batch(batch::BatchArgs),
    History(history::HistoryArgs),
    Undo(undo::UndoArgs),
    Bundle(bundle::BundleArgs),
    Status(status::StatusArgs),
    Members(members::MembersArgs),
    Followers(followers::FollowersArgs),
    Leave(leave::LeaveArgs),
    Evict(evict::EvictArgs),
    ScaleDown(scale_down::ScaleDownArgs),
    Repairs(repairs::RepairsArgs),
    Repair(repair::RepairArgs),
    Drill(drill::DrillArgs),
    Quarantine(quarantine::QuarantineArgs),
    Diff(diff::DiffArgs),
    Verify(verify::VerifyArgs),
    Export(export::ExportArgs),
    Import(import::ImportArgs),
    Salvage(salvage::SalvageArgs),
    AcceptLoss(accept_loss::AcceptLossArgs),
    Convert(convert::ConvertArgs),
    Bench(bench::BenchArgs),
    Simulate(simulate::SimulateArgs),
    Health(health::HealthArgs),
    UpgradeCheck(upgrade_check::UpgradeCheckArgs),
    Completions(manual::CompletionsArgs),
    Man(manual::ManArgs),
}

fn exit_codes_help() -> String {
    let lines = EXIT_CODES.iter().map(|(code, meaning)| format!("\n  {code:<3}  {meaning}"));
    format!("Exit codes:{}", lines.collect::<String>())
}

/// Parses the arguments of this process, and expands a leading `~` in every path argument.
fn parse_command_line() -> Result<CommandLine, clap::Error> {
    let mut matches = with_path_expansion(CommandLine::command()).try_get_matches()?;
    CommandLine::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut CommandLine::command()))
}

/// The functions that need a node's own code. The binary supplies them.
pub struct NodeCommands {
    pub serve: fn(&ServeArgs) -> Result<(), CliError>,
    pub salvage: fn(&SalvageArgs) -> Result<(), CliError>,
    pub convert: fn(&ConvertArgs) -> Result<(), CliError>,
    /// Prepares the process to run a bundle agent, and returns the agent's runtime.
    pub prepare_small_daemon: fn() -> Builder,
}

/// Runs the command given on the command line. If the arguments are invalid, the process exits.
pub fn run(node: &NodeCommands) -> Result<(), CliError> {
    let subcommand = std::env::args_os().nth(1);
    match subcommand.as_deref().and_then(OsStr::to_str) {
        Some(job::SUPERVISE_COMMAND) => {
            let (caller, arguments) = Caller::connect()?;
            return block_on(Builder::new_current_thread(), job::supervise_command(caller, arguments));
        }
        Some(lock::SUPERVISE_LOCK) => return supervise_lock(),
        Some("lock") if parse_lock_arguments(std::env::args_os().skip(1)).is_ok() => return lock::run(),
        _ => {}
    }
    // clap's errors quote the offending argument, which may be a credential or a value to be stored.
    let parsed = parse_command_line().map_err(|error| keys::redact_parse_error(error, subcommand.as_deref()));
    let parsed = parsed.map_err(|error| {
        let arguments = std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
        help::add_tip(error, &CommandLine::command(), &Vec::from_iter(arguments))
    });
    let command = parsed.unwrap_or_else(|error| error.exit()).command;
    match command {
        TopCommand::Serve(arguments) if arguments.print_config => {
            serve::print_config(&arguments.load_settings()?, arguments.json)
        }
        TopCommand::Serve(arguments) => (node.serve)(&arguments),
        TopCommand::Lock(_) => lock::run(),
        TopCommand::Other(command) => {
            let builder = match &*command {
                Command::Bundle(arguments) if arguments.runs_agent() => (node.prepare_small_daemon)(),
                command => runtime_builder(command),
            };
            block_on(builder, execute(*command, node))
        }
    }
}

/// Defining all subcommands takes longer than starting a supervisor, so this defines only one. Help and errors need them all.
fn parse_lock_arguments(
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<lock::LockArgs, clap::Error> {
    let definition = with_path_expansion(lock::LockArgs::augment_args(clap::Command::new("lock")));
    lock::LockArgs::from_arg_matches_mut(&mut definition.try_get_matches_from(arguments)?)
}

fn supervise_lock() -> Result<(), CliError> {
    let (caller, arguments) = Caller::connect()?;
    let arguments = parse_lock_arguments(arguments).unwrap_or_else(|error| error.exit());
    block_on(Builder::new_current_thread(), lock::supervise(caller, arguments))
}

/// Configures the Tokio runtime for `command`. Commands mostly wait for the network and need few threads.
fn runtime_builder(command: &Command) -> Builder {
    match command {
        Command::Bench(_) | Command::Dev(_) | Command::Simulate(_) => Builder::new_current_thread(),
        // Between two requests, a command may block the main thread on output or on user input. A separate
        // worker thread keeps polling the connections meanwhile. If the node closes a connection, the worker
        // notices, and the next request does not reuse that connection.
        _ => {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(1);
            builder
        }
    }
}

/// Builds a runtime and runs `future` on it.
pub fn block_on(
    mut builder: Builder,
    future: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    let start_error =
        |error: std::io::Error| CliError::Failed(format!("cannot start the async runtime: {error}"));
    let runtime = builder.enable_all().build().map_err(start_error)?;
    let result = runtime.block_on(future);
    // A pending read from stdin must not block the exit.
    runtime.shutdown_background();
    result
}

async fn execute(command: Command, node: &NodeCommands) -> Result<(), CliError> {
    match command {
        Command::Init(arguments) => init::run(&arguments),
        Command::Secret(arguments) => secret::run(arguments),
        Command::Token(arguments) => token::run(arguments).await,
        Command::Quota(arguments) => quota::run(arguments).await,
        Command::Dev(arguments) => dev::run(arguments).await,
        Command::Put(arguments) => put::run(arguments).await,
        Command::Get(arguments) => get::run(arguments).await,
        Command::Edit(arguments) => edit::run(arguments).await,
        Command::Delete(arguments) => delete::run(arguments).await,
        Command::Incr(arguments) => update::incr(arguments).await,
        Command::Expire(arguments) => update::expire(arguments).await,
        Command::List(arguments) => list::run(arguments).await,
        Command::Usage(arguments) => usage::run(arguments).await,
        Command::Watch(arguments) => watch::run(arguments).await,
        Command::Batch(arguments) => batch::run(arguments).await,
        Command::Bundle(arguments) => ::bundle::cli::run(arguments).await,
        Command::History(arguments) => history::run(arguments).await,
        Command::Undo(arguments) => undo::run(arguments).await,
        Command::Status(arguments) => status::run(arguments).await,
        Command::Members(arguments) => members::run(arguments).await,
        Command::Followers(arguments) => followers::run(arguments).await,
        Command::Leave(arguments) => leave::run(arguments).await,
        Command::Evict(arguments) => evict::run(arguments).await,
        Command::ScaleDown(arguments) => scale_down::run(arguments).await,
        Command::Repairs(arguments) => repairs::run(arguments).await,
        Command::Repair(arguments) => repair::run(arguments).await,
        Command::Drill(arguments) => drill::run(arguments).await,
        Command::Quarantine(arguments) => quarantine::run(arguments).await,
        Command::Diff(arguments) => diff::run(arguments).await,
        Command::Verify(arguments) => verify::run(arguments).await,
        Command::Export(arguments) => export::run(arguments).await,
        Command::Import(arguments) => import::run(arguments).await,
        Command::Salvage(arguments) => (node.salvage)(&arguments),
        Command::AcceptLoss(arguments) => accept_loss::run(arguments).await,
        Command::Convert(arguments) => (node.convert)(&arguments),
        Command::Bench(arguments) => bench::run(arguments).await,
        Command::Simulate(arguments) => simulate::run(&arguments),
        Command::Health(arguments) => health::run(arguments).await,
        Command::UpgradeCheck(arguments) => upgrade_check::run(arguments).await,
        Command::Completions(arguments) => manual::completions(&arguments, CommandLine::command()),
        Command::Man(arguments) => manual::man(&arguments, CommandLine::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn parses_switches_with_and_without_value() {
        // `--found` lets a node create a new cluster, and `--rumors` pushes new writes to the other members.
        for arguments in [
            ["mangrove", "serve", "--found", "--insecure"].as_slice(),
            &["mangrove", "serve", "--found=off", "--rumors", "off", "--join", "a,b:1", "--join=c"],
            &["mangrove", "serve", "--found", "together", "--insecure", "off"],
            &["mangrove", "dev", "--nodes", "5", "--", "--rumors", "off"],
            &["mangrove", "followers", "--json"],
            &["mangrove", "followers", "reset", "--yes", "--endpoint", "http://a:1"],
            &["mangrove", "list", "etc/", "--endpoint", "http://a:1,http://b:2"],
        ] {
            CommandLine::try_parse_from(arguments).unwrap();
        }
        assert!(CommandLine::try_parse_from(["mangrove", "dev", "--nodes", "0"]).is_err());
    }
}

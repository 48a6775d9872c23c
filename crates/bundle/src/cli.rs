//! `mangrove bundle`, and what its subcommands share.

mod diff;
mod forget;
mod keys;
mod list;
mod publish;
mod status;
mod sync;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::reports::{NAME_RULE, is_name};
use clap::{Args, Subcommand};
use client::{Client, ClientOptions, HowMany};
use command::error::CliError;
use command::output::{print_stderr, sanitize};
use futures_util::future::LocalBoxFuture;

use crate::index::Index;
use crate::publisher::{RequestError, Store};
use crate::record::Record;
pub use crate::system::members::Member;
use crate::system::remote::Remote;

/// An index or a part is far smaller than this.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The connection options, which the program shares among all of its commands.
pub trait Connector: Args + Clone + Send + Sync + 'static {
    /// Returns a client that follows changes to the files with the credentials.
    fn client(&self, options: ClientOptions) -> Result<Client, CliError>;

    /// Returns the endpoints of the last client if a CA file verifies them, and otherwise none.
    fn endpoints_with_own_ca(&self) -> Vec<String>;

    fn members(&self) -> impl Future<Output = Result<Vec<Member>, CliError>>;
}

/// A [`Connector`] as a trait object. Code that is generic over the connector would be compiled in the caller's crate.
trait DynConnector: Send + Sync {
    fn client(&self, options: ClientOptions) -> Result<Client, CliError>;

    fn endpoints_with_own_ca(&self) -> Vec<String>;

    fn members(&self) -> LocalBoxFuture<'_, Result<Vec<Member>, CliError>>;
}

impl<C: Connector> DynConnector for C {
    fn client(&self, options: ClientOptions) -> Result<Client, CliError> {
        Connector::client(self, options)
    }

    fn endpoints_with_own_ca(&self) -> Vec<String> {
        Connector::endpoints_with_own_ca(self)
    }

    fn members(&self) -> LocalBoxFuture<'_, Result<Vec<Member>, CliError>> {
        Box::pin(Connector::members(self))
    }
}

/// Put a directory on every server, in stages, and take it back
#[derive(Debug, Args)]
pub struct BundleArgs<C: Connector> {
    #[command(subcommand)]
    command: BundleCommand<C>,
}

#[derive(Debug, Subcommand)]
enum BundleCommand<C: Connector> {
    /// Publish a directory as the next revision of a bundle
    ///
    /// Without --stages, all agents install it at once. The command skips .git and the files that match a pattern in
    /// DIR/.bundleignore.
    Publish(InvocationArgs<publish::PublishArgs, C>),
    /// Run an agent, which keeps the files of a bundle in DIR/current
    ///
    /// The agent unpacks a revision, checks it, switches to it, reloads the application and watches its health. If the
    /// reload or the health check fails, it returns to the last good revision. /bin/sh runs the commands, with the
    /// variables BUNDLE_NAME and BUNDLE_REVISION.
    Sync(InvocationArgs<sync::SyncArgs, C>),
    /// Show how many agents have their revision, and name the others
    Status(InvocationArgs<status::StatusArgs, C>),
    /// List the revisions of a bundle, the newest first, or all bundles
    List(list::ListArgs<C>),
    /// Show how a directory differs from the published files. Exits with 1 if it differs
    Diff(InvocationArgs<diff::DiffArgs, C>),
    /// Publish the files of an earlier revision again, for all agents at once
    Rollback(InvocationArgs<publish::RollbackArgs, C>),
    /// Count an agent whose server is gone as stopped, so that no rollout waits for it
    Forget(InvocationArgs<forget::ForgetArgs, C>),
    /// Create a key for signing revisions, and print its public key
    Keygen(keys::KeygenArgs),
}

#[derive(Debug, Args)]
struct InvocationArgs<A: Args, C: Connector> {
    /// Name of the bundle
    #[arg(value_parser = parse_name)]
    bundle: String,

    #[command(flatten)]
    arguments: A,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    connector: C,
}

impl<C: Connector> BundleArgs<C> {
    pub fn runs_agent(&self) -> bool {
        matches!(self.command, BundleCommand::Sync(_))
    }
}

struct Invocation<A> {
    bundle: String,
    arguments: A,
    json: bool,
    connector: Arc<dyn DynConnector>,
}

impl<A: Args, C: Connector> From<InvocationArgs<A, C>> for Invocation<A> {
    fn from(InvocationArgs { bundle, arguments, json, connector }: InvocationArgs<A, C>) -> Self {
        Self { bundle, arguments, json, connector: Arc::new(connector) }
    }
}

/// A [`BundleCommand`] that connects to the cluster, without the type of its connector.
enum Task {
    Publish(Invocation<publish::PublishArgs>),
    Sync(Invocation<sync::SyncArgs>),
    Status(Invocation<status::StatusArgs>),
    List { bundle: Option<String>, json: bool, client: Client },
    Diff(Invocation<diff::DiffArgs>),
    Rollback(Invocation<publish::RollbackArgs>),
    Forget(Invocation<forget::ForgetArgs>),
}

pub async fn run(arguments: BundleArgs<impl Connector>) -> Result<(), CliError> {
    let task = match arguments.command {
        BundleCommand::Publish(arguments) => Task::Publish(arguments.into()),
        BundleCommand::Sync(arguments) => Task::Sync(arguments.into()),
        BundleCommand::Status(arguments) => Task::Status(arguments.into()),
        BundleCommand::List(list::ListArgs { bundle, json, connector }) => {
            Task::List { bundle, json, client: Connector::client(&connector, client_options())? }
        }
        BundleCommand::Diff(arguments) => Task::Diff(arguments.into()),
        BundleCommand::Rollback(arguments) => Task::Rollback(arguments.into()),
        BundleCommand::Forget(arguments) => Task::Forget(arguments.into()),
        BundleCommand::Keygen(arguments) => return keys::generate(&arguments),
    };
    run_task(task).await
}

/// The future is boxed so that this crate compiles it, and not the caller's.
#[inline(never)]
fn run_task(task: Task) -> LocalBoxFuture<'static, Result<(), CliError>> {
    Box::pin(async move {
        match task {
            Task::Publish(invocation) => publish::publish(&invocation).await,
            Task::Sync(invocation) => sync::run(&invocation).await,
            Task::Status(invocation) => status::run(&invocation).await,
            Task::List { bundle, json, client } => list::run(client, bundle, json).await,
            Task::Diff(invocation) => diff::run(&invocation).await.map_err(CliError::into_inconclusive),
            Task::Rollback(invocation) => publish::rollback(&invocation).await,
            Task::Forget(invocation) => forget::run(&invocation).await,
        }
    })
}

fn client_options() -> ClientOptions {
    ClientOptions {
        connect_time_max: CONNECT_TIMEOUT,
        retry_time_max: Duration::ZERO,
        answer_bytes_max: RESPONSE_BYTES_MAX,
        ..ClientOptions::default()
    }
}

impl<A> Invocation<A> {
    fn connect(&self, level: HowMany) -> Result<Remote, CliError> {
        Ok(Remote { client: self.connector.client(client_options())?, bundle: self.bundle.clone(), level })
    }

    async fn inspect(&self) -> Result<(Remote, Index), CliError> {
        let mut remote = self.connect(HowMany::Quorum)?;
        let index = inspect(&mut remote).await?;
        index.problem.iter().for_each(|problem| print_stderr(problem));
        Ok((remote, index))
    }

    fn unknown_bundle(&self) -> CliError {
        unknown_bundle(&self.bundle)
    }
}

/// Reads the index from a majority, or else from one node. The result is only for display, so it is not verified.
async fn inspect(remote: &mut Remote) -> Result<Index, RequestError> {
    let mut fields = remote.read_index().await;
    if remote.uses_quorum() && fields.as_ref().is_err_and(|error| error.is_transient) {
        remote.level = HowMany::default();
        fields = Ok(remote.read_index().await?);
        print_stderr("no majority of the members has responded, so the revisions may be out of date");
    }
    Ok(Index::parse(&remote.bundle, &fields?, &[]))
}

fn unknown_bundle(name: &str) -> CliError {
    CliError::Failed(format!("the bundle {name} has no revision"))
}

impl From<RequestError> for CliError {
    fn from(error: RequestError) -> Self {
        Self::Failed(sanitize(&error.reason))
    }
}

fn find_revision<'a>(index: &'a Index, prefix: &str) -> Result<&'a Record, CliError> {
    let mut matches = index.revisions().filter(|record| record.revision.id.to_string().starts_with(prefix));
    let problem = match (matches.next(), matches.next()) {
        (Some(record), None) => return Ok(record),
        (None, _) => "no usable revision",
        _ => "more than one revision",
    };
    Err(CliError::Refused(format!("{problem} starts with {prefix:?}; see mangrove bundle list")))
}

fn unusable(path: &Path, reason: impl std::fmt::Display) -> CliError {
    CliError::Refused(sanitize(&format!("cannot use {}: {reason}", path.display())))
}

fn parse_name(text: &str) -> Result<String, String> {
    is_name(text).then(|| text.to_owned()).ok_or_else(|| format!("a name must have {NAME_RULE}"))
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_in_range = (Duration::from_millis(1)..=DURATION_MAX).contains(&duration);
    is_in_range.then_some(duration).ok_or_else(|| "it must be from 1ms to 7d".to_owned())
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn listen_for_signals() -> Result<command::signals::StopSignals, CliError> {
    command::signals::StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("cannot handle signals: {error}")))
}

//! `mangrove bundle publish` and `mangrove bundle rollback`, which drive the publisher.

use std::cell::{Cell, RefCell};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::{Args, ValueHint, value_parser};
use client::HowMany;
use command::error::{CliError, EXIT_INTERRUPTED};
use command::output::{confirm, print, print_json, print_stderr, sanitize};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    DynConnector, Invocation, Member, find_revision, host_name, keys, listen_for_signals, parse_duration,
    unusable,
};
use crate::archive::Archive;
use crate::fleet::Fleet;
use crate::index::Index;
use crate::publisher::{
    AgentProblem, Amount, Environment, Plan, Publisher, Rollout, Store, download, rollback_command,
};
use crate::record::{Record, RevisionId};
use crate::signature::SigningKey;
use crate::system::failover::Failover;
use crate::system::hook::HookCommand;
use crate::system::members::read_fleet;
use crate::system::remote::Remote;
use crate::system::source::{Source, SourceOptions};

const STAGES_MAX: usize = 16;
/// The number of agents that a message lists, and the number in the one-line `error` of the JSON output.
const LISTED_AGENTS_MAX: usize = 20;
const INLINE_AGENTS_MAX: usize = 3;
const STAGED_BAKE_DEFAULT: Duration = Duration::from_secs(60);
/// The default message of a rollback, before the ID that it restores.
const ROLLBACK_MESSAGE: &str = "roll back to ";
const MESSAGE_BYTES_MAX: usize = 256;
const AUTHOR_BYTES_MAX: usize = 64;
/// A publish that does not wait for the agents goes ahead without their reports after this time.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(2);
const MEMBERSHIP_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct PublishArgs {
    /// Directory with the files
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Numbers of agents that have the revision after each stage, such as 1,10%,50%. A last stage covers all. If an
    /// earlier one fails or the command is interrupted, the revision is reverted
    #[arg(long, value_name = "AGENTS", value_delimiter = ',')]
    stages: Vec<Amount>,

    /// How long the agents must stay healthy in each stage [default: 1m with --stages, otherwise one health check]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    bake: Option<Duration>,

    /// Shell command that must also succeed after each stage but the last
    #[arg(long, value_name = "COMMAND", requires = "stages")]
    gate: Option<String>,

    /// Publish even if another rollout is unfinished
    #[arg(long)]
    replace: bool,

    #[command(flatten)]
    source: SourceOptions,

    #[command(flatten)]
    rollout: RolloutArgs,
}

#[derive(Debug, Args)]
pub(super) struct RollbackArgs {
    /// Revision to restore, or the start of its ID [default: the last good one before the newest change]
    #[arg(long, value_name = "ID")]
    to: Option<String>,

    /// Do not ask for confirmation if the newest change is already a rollback or a revert
    #[arg(long, short)]
    yes: bool,

    #[command(flatten)]
    rollout: RolloutArgs,
}

#[derive(Debug, Args)]
struct RolloutArgs {
    /// Description of the revision. Its first 256 bytes are kept
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<String>,

    /// Author of the revision [default: the user and host]
    #[arg(long, value_name = "TEXT")]
    author: Option<String>,

    /// Wait until the agents are healthy with the revision, and fail otherwise. A staged rollout always waits
    #[arg(long)]
    wait: bool,

    /// Number or percentage of the covered agents that may fail, rounded down
    #[arg(long, value_name = "AGENTS", default_value = "2%")]
    tolerate: Amount,

    /// How long to wait for agents beyond the bake time and after a revert, for the gate command, and for a cluster that stops responding
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,

    /// Sign the revision with the secret key in this file, and ignore the revisions that this key has not signed
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    sign: Option<PathBuf>,

    /// Also accept the earlier revisions that a public key in this file has signed
    #[arg(long, value_name = "FILE", requires = "sign", value_hint = ValueHint::FilePath)]
    trust: Option<PathBuf>,

    /// Publish without a signature although the newest revision has one
    #[arg(long, conflicts_with = "sign")]
    unsigned: bool,

    /// Number of finished revisions to keep in the cluster
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = value_parser!(u8).range(1..=20))]
    keep: u8,

    /// Give the revision a higher ID than this one, for agents that are ahead
    #[arg(long, value_name = "ID")]
    after: Option<RevisionId>,

    /// Members that must store the revision: quorum, all, two-zones or a number. The last two work without a majority, but allow no stages and remove no old revisions
    #[arg(long, value_name = "MEMBERS", default_value = "quorum")]
    w: HowMany,
}

/// Returns the start of a text as one line.
fn one_line(text: &str, bytes_max: usize) -> String {
    let line = text.trim().replace(char::is_control, " ");
    (0..=bytes_max).rev().find_map(|end| line.get(..end)).unwrap_or_default().to_owned()
}

impl RolloutArgs {
    /// Returns a plan without stages.
    fn to_plan(&self, bundle: &str) -> Result<Plan, CliError> {
        let key = self.sign.as_deref().map(keys::read_signing_key).transpose()?;
        let mut trusted = keys::read_public_keys(self.trust.as_deref())?;
        trusted.extend(key.as_ref().map(SigningKey::public_key));
        let user = || std::env::var("USER").map(|user| user + "@").unwrap_or_default() + &host_name();
        Ok(Plan {
            bundle: bundle.to_owned(),
            author: one_line(&self.author.clone().unwrap_or_else(user), AUTHOR_BYTES_MAX),
            message: one_line(self.message.as_deref().unwrap_or_default(), MESSAGE_BYTES_MAX),
            clock_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            random: rand::random(),
            after: self.after,
            withdraws: None,
            fixes: None,
            stages: Vec::new(),
            bake_ms: 0,
            tolerate: self.tolerate,
            timeout: self.timeout,
            waits: self.wait,
            replaces_unfinished: true,
            allows_unsigned: self.unsigned,
            kept_revisions: self.keep.into(),
            key,
            trusted,
        })
    }
}

pub(super) async fn publish(invocation: &Invocation<PublishArgs>) -> Result<(), CliError> {
    let PublishArgs { dir, stages, bake, gate, replace, source, rollout } = &invocation.arguments;
    let remote = invocation.connect(rollout.w)?;
    if stages.len() > STAGES_MAX || stages.iter().any(|stage| stage.of(usize::MAX) == 0) {
        return Err(CliError::Refused(format!("--stages takes up to {STAGES_MAX} amounts above zero")));
    }
    if !stages.is_empty() && !remote.uses_quorum() {
        return Err(CliError::Refused("--stages needs --w quorum or --w all".to_owned()));
    }
    let source = Source::open(dir, *source).map_err(|error| unusable(dir, error))?;
    let archive = source.pack().map_err(|error| unusable(dir, error))?;
    source.warnings().for_each(|warning| print_stderr(&sanitize(&warning)));
    let bake = bake.or(stages.first().map(|_| STAGED_BAKE_DEFAULT)).unwrap_or_default();
    let fixes =
        if stages.is_empty() && !rollout.wait { find_failed_revision(invocation).await } else { None };
    let plan = Plan {
        fixes,
        stages: stages.clone(),
        bake_ms: bake.as_millis() as u32,
        replaces_unfinished: *replace,
        ..rollout.to_plan(&invocation.bundle)?
    };
    roll_out(&*invocation.connector, invocation.json, &remote, &plan, gate.as_deref(), &archive).await
}

async fn find_failed_revision(invocation: &Invocation<impl Args>) -> Option<RevisionId> {
    let read = async {
        read_fleet(&invocation.connector.members().await.ok()?, &invocation.bundle).await.common_failure()
    };
    tokio::time::timeout(REPORTS_TIMEOUT, read).await.ok()?
}

/// A rollback can prune the revision that it restores. Its repetition then takes the files from that rollback.
fn find_restored<'a>(index: &'a Index, prefix: &str) -> Result<&'a Record, CliError> {
    let is_pruned = index.records.iter().all(|record| !record.field().starts_with(prefix));
    let message = format!("{ROLLBACK_MESSAGE}{prefix}");
    let copy = index
        .finished()
        .next()
        .filter(|current| is_pruned && current.is_rollback() && current.message.starts_with(&message));
    copy.map_or_else(|| find_revision(index, prefix), Ok)
}

pub(super) async fn rollback(invocation: &Invocation<RollbackArgs>) -> Result<(), CliError> {
    let RollbackArgs { to, yes, rollout } = &invocation.arguments;
    let (remote, mut plan) = (invocation.connect(rollout.w)?, rollout.to_plan(&invocation.bundle)?);
    let index = Index::parse(&plan.bundle, &remote.read_index().await?, &plan.trusted);
    let source = match (to, &index.problem) {
        (Some(prefix), _) => find_restored(&index, prefix)?,
        // It is unknown whether the agents have accepted that record, and therefore what preceded their files.
        (None, Some(problem)) => {
            return Err(CliError::Failed(format!("{problem}; choose a revision with --to")));
        }
        (None, None) => index.previous().ok_or_else(|| {
            CliError::Failed(format!(
                "the bundle {} has no earlier revision with other files that is good",
                plan.bundle
            ))
        })?,
    };
    if let Some(newest) = index.target(0).filter(|newest| to.is_none() && newest.withdraws.is_some()) {
        let effect = if newest.withdraws.is_some_and(|files| files.hash == source.revision.content.hash) {
            "restores the files that were just taken back"
        } else {
            "goes back further"
        };
        print_stderr(&format!(
            "warning: the bundle has already gone back, so this rollback {effect}. To keep the current files, run {}",
            rollback_command(&plan.bundle, newest.revision.id)
        ));
        confirm(*yes, false, &format!("All agents will get the files of {}", source.revision.id))?;
    }
    print_stderr(&format!("restoring the files of {}", source.revision.id));
    plan.withdraws = index.withdrawn_by(source.revision.content);
    if rollout.message.is_none() {
        plan.message =
            match to.as_ref().is_some_and(|prefix| !source.revision.id.to_string().starts_with(prefix)) {
                true => source.message.clone(),
                false => format!("{ROLLBACK_MESSAGE}{}", source.revision.id),
            };
    }
    roll_out(
        &*invocation.connector,
        invocation.json,
        &remote,
        &plan,
        None,
        download(&remote, source.revision).await?.archive(),
    )
    .await
}

async fn roll_out(
    connector: &dyn DynConnector,
    json: bool,
    remote: &Remote,
    plan: &Plan,
    gate: Option<&str>,
    archive: &Archive,
) -> Result<(), CliError> {
    let (members, is_interrupted, progress) = Default::default();
    let store = &Failover::new(remote.clone(), async || connector.members().await.ok());
    if plan.waits || !plan.stages.is_empty() {
        store.discover().await;
    }
    let environment =
        &Process { connector, plan, gate, started_at: Instant::now(), members, is_interrupted, progress };
    let (publisher, mut signals) = (Publisher { store, environment, plan }, listen_for_signals()?);
    let second_signal = async {
        tokio::select! {
            () = signals.next() => {}
            Some(()) = terminal_closed() => {}
        }
        print_stderr("stopping; a second signal leaves the rollout where it is");
        environment.is_interrupted.set(true);
        signals.next().await;
    };
    let result = tokio::select! {
        result = publisher.publish(archive) => result,
        () = second_signal => std::process::exit(EXIT_INTERRUPTED.into()),
    };
    let rollout =
        result.map_err(|reason| CliError::Failed(sanitize(&format!("nothing was published: {reason}"))))?;
    print_result(plan, rollout, json)
}

fn describe_agent(AgentProblem { name, reason }: &AgentProblem) -> String {
    sanitize(&format!("{name}: {reason}"))
}

/// Returns a line for each agent, each preceded by a line break.
fn list_agents(agents: &[AgentProblem]) -> String {
    let omitted = agents.len().saturating_sub(LISTED_AGENTS_MAX);
    let rest = (omitted > 0).then(|| format!("and {omitted} more"));
    let lines = agents.iter().take(LISTED_AGENTS_MAX).map(describe_agent).chain(rest);
    lines.map(|line| format!("\n  {line}")).collect()
}

fn print_result(plan: &Plan, rollout: Rollout, json: bool) -> Result<(), CliError> {
    let Rollout { revision, error, failed_agents, is_current, last_good, reverted_to, unreverted_agents } =
        rollout;
    let (id, reverted_to) = (revision.id.to_string(), reverted_to.map(|id| id.to_string()));
    let causes = Vec::from_iter(failed_agents.iter().take(INLINE_AGENTS_MAX).map(describe_agent)).join("; ");
    let summary =
        error.clone().map(|error| if causes.is_empty() { error } else { format!("{error}: {causes}") });
    let printed = match (json, &error) {
        (true, _) => print_json(&serde_json::json!({
            "bundle": plan.bundle, "revision": id, "error": summary, "reverted_to": reverted_to,
            "failed_agents": failed_agents, "unreverted_agents": unreverted_agents,
        })),
        (false, None) => print(format!("published {id}\n")),
        (false, Some(_)) => Ok(()),
    };
    let Some(error) = error else { return printed };
    let outcome = match (reverted_to, last_good) {
        (Some(id), _) => format!("was reverted to {id}"),
        _ if !is_current => "may still be on agents".to_owned(),
        _ if plan.withdraws.is_some() => {
            "stays current, so the rollback holds for every agent that can install it".to_owned()
        }
        (_, Some(id)) => format!("stays current: undo it with {}", rollback_command(&plan.bundle, id)),
        (_, None) => "stays current".to_owned(),
    };
    let mut text = sanitize(&format!("{error}; the revision {id} {outcome}")) + &list_agents(&failed_agents);
    if !unreverted_agents.is_empty() {
        text += "\nthese agents have not confirmed the revert, and may still have the revision:";
        text += &list_agents(&unreverted_agents);
    }
    Err(CliError::Failed(text))
}

/// Waits for SIGHUP. Returns `None` at once without a terminal, as under `nohup`.
async fn terminal_closed() -> Option<()> {
    std::io::stderr().is_terminal().then(|| signal(SignalKind::hangup()))?.ok()?.recv().await
}

/// The publisher's real environment.
struct Process<'a> {
    connector: &'a dyn DynConnector,
    plan: &'a Plan,
    gate: Option<&'a str>,
    started_at: Instant,
    /// The members, and when they were listed. Their clients keep the connections open between polls.
    members: Cell<Option<(Instant, Vec<Member>)>>,
    is_interrupted: Cell<bool>,
    progress: RefCell<String>,
}

impl Environment for Process<'_> {
    async fn read_reports(&self) -> Result<Fleet, String> {
        let (listed_at, members) = match self.members.take() {
            Some(recent) if recent.0.elapsed() < MEMBERSHIP_LIFETIME => recent,
            old => {
                let members =
                    self.connector.members().await.or_else(|error| old.map(|old| old.1).ok_or(error));
                (Instant::now(), members.map_err(|error| error.message().unwrap_or_default())?)
            }
        };
        let fleet = read_fleet(&members, &self.plan.bundle).await;
        self.members.set(Some((listed_at, members)));
        Ok(fleet)
    }

    async fn run_gate_command(&self, id: RevisionId) -> Result<(), String> {
        let (Some(script), Plan { bundle, timeout, .. }) = (self.gate, self.plan) else { return Ok(()) };
        let command = HookCommand {
            label: "gate command",
            script,
            bundle,
            id,
            directory: Path::new("."),
            timeout: *timeout,
        };
        // A CI system kills a cancelled job within seconds, so the revert cannot wait for the command.
        let interruption = async {
            while !self.is_interrupted() {
                self.sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            result = command.run() => result,
            () = interruption => Err("the gate command was interrupted".to_owned()),
        }
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    fn is_interrupted(&self) -> bool {
        self.is_interrupted.get()
    }

    fn show_progress(&self, text: &str) {
        if self.progress.replace(text.to_owned()) != text {
            print_stderr(&sanitize(text));
        }
    }
}

//! The parts `bundle` and `idle-agent`, which run real agents. The agents read from the members, and have no commands.

use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::args::{DATASET, FleetArgs, Part};
use super::idle::{Usage, pause};
use super::nodes::Fleet;
use crate::bench::dataset::Dataset;
use crate::bench::scenario::report::{ResultRow, RowSink};
use crate::bench::stats::Samples;
use crate::error::CliError;
use crate::output;

pub(super) const BUNDLE: &str = "bench";
const FILE_COUNT: u64 = 10;
const FILES: Dataset = Dataset { value_bytes: 10_000, ..DATASET };
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An agent starts no installation within a second of the last one.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

fn failed(error: impl Error) -> CliError {
    CliError::Failed(format!("cannot run the bundle's commands: {error}"))
}

/// Returns a `mangrove bundle` command that uses the member at `index`.
fn command(fleet: &Fleet, index: usize, name: &str) -> Result<Command, CliError> {
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(["bundle", name, BUNDLE, "--endpoint", &fleet.url(index)?]);
    command.current_dir(fleet.nodes.work_dir()).env_clear().stdin(Stdio::null()).kill_on_drop(true);
    command.envs(fleet.certificate.iter().map(|path| ("MANGROVE_CA", path)));
    Ok(command)
}

/// Runs a `mangrove bundle` command, and returns its JSON output.
pub(super) async fn run(
    fleet: &Fleet,
    name: &str,
    arguments: &[&str],
) -> Result<serde_json::Value, CliError> {
    let output = command(fleet, 0, name)?.args(arguments).arg("--json").output().await.map_err(failed)?;
    if !output.status.success() {
        return Err(CliError::Failed(output::sanitize(String::from_utf8_lossy(&output.stderr).trim())));
    }
    serde_json::from_slice(&output.stdout).map_err(failed)
}

fn file(number: u64, version: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    FILES.generate_value(number, version, &mut bytes);
    bytes
}

/// Publishes 100 kB that do not compress, and returns the revision's ID.
pub(super) async fn publish(fleet: &Fleet, version: u64) -> Result<Option<String>, CliError> {
    let source = fleet.nodes.work_dir().join("source");
    fs::create_dir_all(&source).map_err(failed)?;
    (0..FILE_COUNT)
        .try_for_each(|number| fs::write(source.join(number.to_string()), file(number, version)))
        .map_err(failed)?;
    Ok(run(fleet, "publish", &["source"])
        .await?
        .get("revision")
        .and_then(|id| id.as_str())
        .map(str::to_owned))
}

pub(super) async fn count_current(fleet: &Fleet) -> Result<u64, CliError> {
    Ok(run(fleet, "status", &[])
        .await?
        .pointer("/counts/current")
        .and_then(|count| count.as_u64())
        .unwrap_or(0))
}

/// Returns the seconds from `started_at` until every agent's directory shows this version, and then lets the agents settle.
async fn wait_installed(
    fleet: &Fleet,
    agents: &[(PathBuf, Child)],
    version: u64,
    started_at: Instant,
) -> Result<f64, CliError> {
    let (expected, timeout) = (file(0, version), fleet.wait_timeout);
    let wait = async {
        for (dir, _) in agents {
            while fs::read(dir.join("current/0")).ok().as_ref() != Some(&expected) {
                sleep(POLL_INTERVAL).await;
            }
        }
        let seconds = started_at.elapsed().as_secs_f64();
        loop {
            sleep(SETTLE_DELAY).await;
            if count_current(fleet).await? == agents.len() as u64 {
                return Ok(seconds);
            }
        }
    };
    let result = tokio::time::timeout(timeout, wait).await;
    result
        .map_err(|_| CliError::Failed(format!("waited {timeout:?} for the agents to install a revision")))?
}

pub(super) async fn measure(
    fleet: &mut Fleet,
    arguments: &FleetArgs,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    fleet.start_members().await?;
    publish(fleet, 0).await?;
    let mut agents = Vec::new();
    for (number, member) in (0..arguments.agents).zip(fleet.members.clone().cycle()) {
        let name = format!("agent-{number}");
        let process =
            command(fleet, member, "sync")?.args([&name, "--name", &name]).stderr(Stdio::null()).spawn();
        agents.push((fleet.nodes.work_dir().join(name), process.map_err(failed)?));
    }
    wait_installed(fleet, &agents, 0, Instant::now()).await?;
    if arguments.includes(Part::Bundle) {
        let (mut publishes, mut rollbacks) = (Vec::new(), Vec::new());
        for version in 1..=arguments.rounds.into() {
            let started_at = Instant::now();
            publish(fleet, version).await?;
            publishes.push(wait_installed(fleet, &agents, version, started_at).await?);
            let started_at = Instant::now();
            run(fleet, "rollback", &[]).await?;
            rollbacks.push(wait_installed(fleet, &agents, 0, started_at).await?);
        }
        for (name, seconds) in [("revision on all agents", publishes), ("rollback on all agents", rollbacks)]
        {
            let seconds = Samples::from_iter(seconds);
            let note = format!(
                "{} agents, 100 kB in {FILE_COUNT} files; {}",
                agents.len(),
                seconds.describe_rounds(2)
            );
            emit(ResultRow::new(name, seconds.median(), "s").with_note(note))?;
        }
    }
    if arguments.includes(Part::IdleAgent) {
        measure_idle(&agents, Duration::from_secs(arguments.idle_seconds), emit).await?;
    }
    Ok(())
}

async fn measure_idle(
    agents: &[(PathBuf, Child)],
    window: Duration,
    emit: RowSink<'_>,
) -> Result<(), CliError> {
    let read_usage =
        || agents.iter().map(|(_, process)| Usage::read(process.id()?)).collect::<Option<Vec<_>>>();
    let before = read_usage();
    pause("measuring the idle agents", window).await;
    let Some((before, after)) = before.zip(read_usage()) else {
        output::print_stderr("skipping the part idle-agent: /proc does not report the usage of the agents");
        return Ok(());
    };
    let mut emit_max = |name, unit, value: fn(&Usage, &Usage) -> f64| {
        let samples: Samples =
            before.iter().zip(&after).map(|(before, after)| value(before, after)).collect();
        emit(
            ResultRow::new(name, samples.percentile(100), unit)
                .with_note(format!("over {} s", window.as_secs())),
        )
    };
    emit_max("idle agent private memory, max", "MiB", |_, after| {
        after.private_bytes as f64 / f64::from(1 << 20)
    })?;
    emit_max("idle agent CPU, max", "ms a second", |before, after| after.cpu_ms_per_second_since(before))?;
    if before.iter().any(|usage| usage.written_bytes == 0) {
        output::print_stderr(
            "skipping the idle disk writes: the kernel does not count writes to this directory",
        );
        return Ok(());
    }
    emit_max("idle agent disk writes, max", "B", |before, after| {
        after.written_bytes.saturating_sub(before.written_bytes) as f64
    })
}

//! Reads the reports of all members.

use std::time::{Duration, Instant};

use api::reports::{AgentReport, AgentState, REPORT_INTERVAL, ReportEntry, is_name};
use client::Client;
use command::explain::{error_message, join_causes};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::fleet::{Fleet, Unanswered};

const UNKNOWN_ADDRESS: &str = "its address is unknown; pass it with --endpoint";
const PAGES_MAX: usize = 100;
/// How long to wait for a member that the cluster considers to be down. It may only be cut off from the other members.
const DOWN_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Member {
    pub name: String,
    pub is_down: bool,
    /// A client for each address that may lead to this member, the best first.
    pub clients: Vec<Client>,
}

impl Member {
    /// Returns each report with the time at which it was read.
    async fn read_reports(&self, bundle: &str) -> Result<Vec<(Instant, ReportEntry)>, String> {
        let mut problems = Vec::new();
        for client in &self.clients {
            match self.read_pages(client, bundle).await {
                Ok(entries) => return Ok(entries),
                Err(problem) => problems.push(problem),
            }
        }
        Err(describe_problems(problems))
    }

    /// Reports a clean stop on behalf of an agent, and returns whether this member knew it.
    pub async fn mark_stopped(&self, bundle: &str, agent: &str) -> Result<bool, String> {
        let mut problems = Vec::new();
        for client in &self.clients {
            let Ok(mut entries) =
                self.read_pages(client, bundle).await.map_err(|reason| problems.push(reason))
            else {
                continue;
            };
            entries.retain(|(_, entry)| entry.agent == agent);
            for (_, entry) in &entries {
                let report = AgentReport { state: AgentState::Stopped, error: None, ..entry.report.clone() };
                client
                    .put_report(bundle, agent, &report)
                    .await
                    .map_err(|error| error_message(error, false))?;
            }
            return Ok(!entries.is_empty());
        }
        Err(describe_problems(problems))
    }

    async fn read_uptime(&self) -> Option<Duration> {
        for client in &self.clients {
            if let Ok(view) = client.cluster().await
                && view.node.name == self.name
            {
                return Some(Duration::from_millis(view.node.uptime_ms));
            }
        }
        None
    }

    async fn read_pages(&self, client: &Client, bundle: &str) -> Result<Vec<(Instant, ReportEntry)>, String> {
        let (mut entries, mut start) = (Vec::new(), String::new());
        for _ in 0..PAGES_MAX {
            let asked_at = Instant::now();
            let page = client.reports(bundle, &start).await.map_err(|error| error_message(error, false))?;
            if page.node != self.name {
                return Err(format!("its address leads to {}; pass each member with --endpoint", page.node));
            }
            entries.extend(
                page.reports.into_iter().filter(|entry| is_name(&entry.agent)).map(|entry| (asked_at, entry)),
            );
            let Some(next) = page.next else { return Ok(entries) };
            start = next;
        }
        Err("its list of reports does not end".to_owned())
    }
}

/// Describes the failure at each address of a member. An endpoint may also be the advertised address.
fn describe_problems(mut problems: Vec<String>) -> String {
    problems.dedup();
    if problems.is_empty() { UNKNOWN_ADDRESS.to_owned() } else { join_causes(problems) }
}

pub async fn read_fleet(members: &[Member], bundle: &str) -> Fleet {
    let read = async |member: &Member| {
        let limit = if member.is_down { DOWN_MEMBER_TIMEOUT } else { Duration::MAX };
        timeout(limit, member.read_reports(bundle)).await.unwrap_or_else(|_| Err("it is down".to_owned()))
    };
    let results = join_all(members.iter().map(read)).await;
    let (mut entries, mut unanswered, now) = (Vec::new(), Vec::new(), Instant::now());
    for (member, result) in members.iter().zip(results) {
        match result {
            // The ages from different members are compared, so they must refer to one moment.
            Ok(reports) => entries.extend(reports.into_iter().map(|(read_at, entry)| ReportEntry {
                age_ms: entry.age_ms.saturating_add((now - read_at).as_millis() as u64),
                ..entry
            })),
            Err(reason) => {
                unanswered.push(Unanswered { member: member.name.clone(), down: member.is_down, reason })
            }
        }
    }
    Fleet::merge(entries, unanswered)
}

/// Returns the members that have answered, but may not have run for long enough to hear from each of their agents.
pub async fn recently_started<'a>(members: &'a [Member], fleet: &Fleet) -> Vec<&'a str> {
    let answered =
        members.iter().filter(|member| fleet.unanswered.iter().all(|other| other.member != member.name));
    let uptimes = join_all(answered.clone().map(Member::read_uptime)).await;
    let recent = answered.zip(uptimes).filter(|(_, uptime)| *uptime < Some(REPORT_INTERVAL));
    recent.map(|(member, _)| member.name.as_str()).collect()
}

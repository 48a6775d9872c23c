//! Connects one publisher to the simulated cluster.

use std::task::Poll;
use std::time::Duration;

use api::reports::ReportEntry;
use bundle::archive::Content;
use bundle::fleet::Fleet;
use bundle::index::{Fields, Index};
use bundle::publisher::{Amount, Environment, Plan, Publisher, RequestError, Store, download};
use bundle::record::{EVERYONE, Record, RevisionId};
use bytes::Bytes;

use super::world::{BAKE_MS, BUNDLE, Key, Kind, SKEW_MS, Sabotage, World};

#[derive(Clone, Copy)]
pub enum Request {
    Plain(Kind),
    Staged(Kind),
    Rollback,
}

pub struct Session<'a> {
    pub world: &'a World,
    pub member: usize,
    pub uses_quorum: bool,
}

async fn next_step() {
    let mut polls = [Poll::Pending, Poll::Ready(())].into_iter();
    std::future::poll_fn(|_| polls.next().unwrap()).await;
}

fn unavailable() -> RequestError {
    RequestError { reason: "unavailable".into(), is_transient: true, is_unconfirmed: false }
}

impl Session<'_> {
    /// Returns the files that a rollback restores, and those that it takes back.
    async fn plan_rollback(&self) -> Option<(Kind, Option<Content>)> {
        let index = Index::parse(BUNDLE, &self.read_index().await.ok()?, &[]);
        let archive = download(self, index.previous()?.revision).await.ok()?;
        Some((Kind::of(archive.archive().content), index.withdrawn_by(archive.archive().content)))
    }

    pub async fn run(self, request: Request) {
        let kind = match request {
            Request::Plain(kind) | Request::Staged(kind) => Some((kind, None)),
            Request::Rollback => self.plan_rollback().await,
        };
        let (Some((kind, withdraws)), world, is_staged) =
            (kind, self.world, matches!(request, Request::Staged(_)))
        else {
            return;
        };
        let clock_ms = world.now.get().as_millis() as u64 + world.pick(2 * SKEW_MS as usize) as u64;
        let plan = Plan {
            bundle: BUNDLE.into(),
            author: String::new(),
            message: String::new(),
            clock_ms: if world.has(Sabotage::NoClock) { 0 } else { clock_ms },
            random: world.pick(1 << 30) as u64,
            after: None,
            fixes: self.read_reports().await.unwrap_or_default().common_failure(),
            withdraws,
            stages: if is_staged { vec![Amount::Count(1), Amount::Percent(60.0)] } else { Vec::new() },
            bake_ms: if is_staged { BAKE_MS } else { 0 },
            tolerate: Amount::Percent(2.0),
            timeout: Duration::from_secs(10),
            waits: false,
            replaces_unfinished: !world.fault(0.5),
            allows_unsigned: false,
            kept_revisions: world.kept_revisions,
            key: None,
            trusted: Vec::new(),
        };
        let earlier_success = world.successes.borrow().iter().max().copied();
        let publisher = Publisher { store: &self, environment: &self, plan: &plan };
        let (Ok(rollout), true) = (publisher.publish(kind.archive()).await, self.uses_quorum) else { return };
        world.require(
            Some(rollout.revision.id) > earlier_success,
            "a publish loses to one that had already finished",
        );
        match rollout.error {
            None => {
                world.successes.borrow_mut().push(rollout.revision.id);
                world.note(if is_staged { "staged success" } else { "plain success" });
            }
            Some(error) if error.contains("another publisher") => world.note("superseded"),
            Some(_) => world.note(if rollout.reverted_to.is_some() { "revert" } else { "other failure" }),
        }
    }

    fn observe_record(&self, field: &str, value: &str) {
        let Record { revision, threshold, message, .. } =
            Record::decode(BUNDLE, field.as_bytes(), value.as_bytes(), &[]).unwrap();
        if threshold > 0 {
            let mut announced = self.world.announced.borrow_mut();
            let (kind, stages) =
                announced.entry(revision.id.to_string()).or_insert((Kind::of(revision.content), [].into()));
            stages.insert(threshold);
            self.world.require(
                !kind.is_bad() || threshold != EVERYONE || stages.len() == 1,
                "a bad revision passes a gate",
            );
        }
        let source = message.strip_prefix("revert to ").map(|id| (id.parse().unwrap(), revision.id));
        self.world.reverts.borrow_mut().extend(source);
    }

    fn peer(&self) -> Result<usize, RequestError> {
        let is_connected = |member: usize| Some(member) != self.world.isolated.get();
        let peers: Vec<usize> = (0..3).filter(|peer| *peer != self.member && is_connected(*peer)).collect();
        is_connected(self.member).then(|| peers[self.world.pick(peers.len())]).ok_or_else(unavailable)
    }

    async fn read(&self, key: Key) -> Result<Fields, RequestError> {
        next_step().await;
        if self.uses_quorum && !self.world.has(Sabotage::ReadsWithoutQuorum) {
            self.world.send(self.peer()?, self.member, key);
        }
        Ok(self.world.read(self.member, key))
    }

    /// A write that misses its quorum is not rolled back.
    async fn write(&self, key: Key, field: &str, value: &[u8]) -> Result<(), RequestError> {
        next_step().await;
        self.store(key, field, value).await
    }

    /// Stores the value at this member within the current step, and then waits for the quorum.
    async fn store(&self, key: Key, field: &str, value: &[u8]) -> Result<(), RequestError> {
        let (world, number) = (self.world, self.world.writes.borrow().len());
        world.writes.borrow_mut().push((field.to_owned().into(), value.to_vec().into()));
        world.nodes.borrow_mut()[self.member].entry(key).or_default().insert(number, false);
        next_step().await;
        if !world.nodes.borrow()[self.member].get(&key).is_some_and(|entry| entry.contains_key(&number)) {
            return Err(unavailable());
        }
        if self.uses_quorum && !(key.is_some() && world.has(Sabotage::PartsWithoutQuorum)) {
            world.send(self.member, self.peer()?, key);
        }
        Ok(())
    }
}

impl Store for Session<'_> {
    fn uses_quorum(&self) -> bool {
        self.uses_quorum
    }

    async fn read_index(&self) -> Result<Fields, RequestError> {
        let mut fields = self.read(None).await?;
        fields
            .retain(|field, _| !self.world.has(Sabotage::HideUnfinished) || field.ends_with(b"-0.ffffffff"));
        Ok(fields)
    }

    async fn read_part(&self, id: RevisionId, number: usize) -> Result<Bytes, RequestError> {
        self.read(Some((id, number))).await?.into_values().next().ok_or_else(unavailable)
    }

    async fn write_part(&self, id: RevisionId, number: usize, bytes: &[u8]) -> Result<(), RequestError> {
        self.write(Some((id, number)), "", bytes).await
    }

    async fn write_record(&self, field: &str, value: &str) -> Result<(), RequestError> {
        self.observe_record(field, value);
        self.write(None, field, value.as_bytes()).await
    }

    async fn write_record_unless(
        &self,
        field: &str,
        value: &str,
        find_rival: impl Fn(&Fields) -> Option<RevisionId>,
    ) -> Result<Option<RevisionId>, RequestError> {
        next_step().await;
        if self.world.isolated.get() == Some(self.member) {
            return Err(unavailable());
        }
        // A decided write also sees the writes that are still in progress. An incomplete baseline would make every
        // record look like a rival, which would hide the sabotage.
        let fields = (0..3).flat_map(|member| self.world.read(member, None)).collect();
        let is_checked =
            !self.world.has(Sabotage::ReadsWithoutQuorum) && !self.world.has(Sabotage::HideUnfinished);
        if is_checked && let Some(rival) = find_rival(&fields) {
            return Ok(Some(rival));
        }
        self.observe_record(field, value);
        self.store(None, field, value.as_bytes()).await.map(|()| None)
    }

    async fn prune(
        &self,
        fields: &[Bytes],
        cutoff: RevisionId,
        spared: Option<RevisionId>,
    ) -> Result<(), RequestError> {
        next_step().await;
        self.world.delete(self.member, None, |field| fields.contains(field));
        let index = self.world.read(self.member, None);
        for (id, number) in self.world.live_parts(self.member) {
            let is_listed = index.keys().any(|field| field.starts_with(id.to_string().as_bytes()));
            if (id < cutoff && Some(id) != spared)
                || (!is_listed && self.world.has(Sabotage::PruneUnlistedParts))
            {
                next_step().await;
                self.world.delete(self.member, Some((id, number)), |_| true);
            }
        }
        Ok(())
    }
}

impl Environment for Session<'_> {
    async fn read_reports(&self) -> Result<Fleet, String> {
        if self.world.hides_reports.get() {
            return Err("unavailable".into());
        }
        let reports = self.world.reports.borrow();
        let reachable = reports.iter().filter(|((member, ..), _)| Some(*member) != self.world.isolated.get());
        let entries = reachable.map(|((_, agent, _), (received_at, report))| ReportEntry {
            agent: agent.clone(),
            age_ms: (self.now() - *received_at).as_millis() as u64,
            report: report.clone(),
        });
        Ok(Fleet::merge(entries.collect(), Vec::new()))
    }

    async fn run_gate_command(&self, id: RevisionId) -> Result<(), String> {
        self.world.require(
            !self.world.announced.borrow()[&id.to_string()].0.is_bad(),
            "a bad revision passes a gate",
        );
        self.sleep(self.world.gate_until.get().saturating_sub(self.now())).await;
        Ok(())
    }

    async fn sleep(&self, duration: Duration) {
        let deadline = self.now() + duration;
        while self.now() < deadline {
            next_step().await;
        }
    }

    fn now(&self) -> Duration {
        self.world.now.get()
    }

    fn is_interrupted(&self) -> bool {
        self.world.is_interrupted.get() || self.world.fault(0.002)
    }

    fn show_progress(&self, text: &str) {
        if text.contains("replacing") {
            self.world.note("replacement");
        }
    }
}

//! The reports of the followers below one upstream, which are its *branch*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::report::{Activity, BATCH_BYTES, DIRECT_LIFETIME, Report, ReportBatch, RunId};
use super::table::{ReportTable, Row};
use crate::frames::Refusal;

const TABLE_BYTES_MAX: usize = 24 << 20;
const ROW_OVERHEAD_BYTES: usize = 400;
/// A child is disconnected if it reports while this many changes wait to be passed on.
const CHANGES_MAX: usize = 200_000;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The way by which a report has arrived. A follower that moves is briefly known through two children.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    Child(u64),
    /// The report holds for `DIRECT_LIFETIME`, whatever happens to its connection.
    Detached,
}

/// A report in a branch.
#[derive(Clone)]
pub struct Received {
    pub report: Arc<Report>,
    pub account: Arc<str>,
    pub at: Duration,
}

impl Row for Received {
    fn account(&self) -> &Arc<str> {
        &self.account
    }

    fn bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.report.bytes()
    }

    fn priority(&self) -> u8 {
        u8::from(self.report.activity == Activity::Connected)
    }
}

pub(crate) struct Branch {
    table: ReportTable<(RunId, Route), Received>,
    /// The runs whose changes have not been passed on.
    changed: BTreeSet<RunId>,
    /// The changes are passed on in turn from here, so that busy runs cannot starve the others.
    next_run: RunId,
    next_expiry_at: Option<Duration>,
}

impl Branch {
    pub fn new() -> Self {
        let table = ReportTable::new(TABLE_BYTES_MAX);
        Self { table, changed: BTreeSet::new(), next_run: RunId(0), next_expiry_at: None }
    }

    /// Applies the changes from a child, or a direct report if `child` is `None`.
    pub fn apply(
        &mut self,
        child: Option<u64>,
        token_name: Option<&str>,
        batch: ReportBatch,
        now: Duration,
    ) -> Result<(), Refusal> {
        if self.changed.len() >= CHANGES_MAX {
            return Err(Refusal::TooSlow);
        }
        let (route, account) =
            (child.map_or(Route::Detached, Route::Child), Arc::from(token_name.unwrap_or_default()));
        batch.gone.into_iter().for_each(|run| self.remove((run, route)));
        for report in batch.changed {
            let mut key = (report.run, route);
            // The link of a follower that stops ends at once, but its last report must still reach a member.
            if report.activity == Activity::Stopped {
                self.remove(key);
                key.1 = Route::Detached;
            }
            if key.1 == Route::Detached {
                if self.table.get(&key).is_some_and(|known| known.report.number > report.number) {
                    continue;
                }
                self.next_expiry_at.get_or_insert(now + DIRECT_LIFETIME);
            }
            let evicted = self.table.insert(key, Received { report, account: Arc::clone(&account), at: now });
            self.changed.extend(evicted.into_iter().chain([key]).map(|(run, _)| run));
        }
        Ok(())
    }

    pub fn remove_child(&mut self, child: u64) {
        let keys = self.table.keys_where(|(_, route), _| *route == Route::Child(child));
        keys.into_iter().for_each(|key| self.remove(key));
    }

    fn remove(&mut self, key: (RunId, Route)) {
        self.changed.extend(self.table.remove(&key).map(|received| received.report.run));
    }

    /// Removes the expired reports, and returns the time at which to call this again.
    pub fn poll(&mut self, now: Duration) -> Option<Duration> {
        if self.next_expiry_at.take_if(|due_at| *due_at <= now).is_some() {
            for key in self.table.keys_where(|(_, route), _| *route == Route::Detached) {
                match self.table.get(&key).is_some_and(|received| now < received.at + DIRECT_LIFETIME) {
                    true => self.next_expiry_at = Some(now + EXPIRY_INTERVAL),
                    false => self.remove(key),
                }
            }
        }
        self.next_expiry_at
    }

    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub fn discard_changes(&mut self) {
        self.changed.clear();
    }

    /// Marks every run as changed, for a new upstream.
    pub fn restart(&mut self) {
        self.changed = self.table.range(..).map(|((run, _), _)| *run).collect();
    }

    /// Removes a change. Returns its run, and that run's newest report unless it is gone.
    pub fn take_change(&mut self) -> Option<(RunId, Option<Received>)> {
        let run = *self.changed.range(self.next_run..).next().or(self.changed.first())?;
        self.changed.remove(&run);
        self.next_run = RunId(run.0.wrapping_add(1));
        let known =
            self.table.range((run, Route::Child(0))..=(run, Route::Detached)).map(|(_, received)| received);
        Some((run, known.max_by_key(|received| (received.report.number, received.at)).cloned()))
    }

    /// Removes as many changes as fit in one frame.
    pub fn take_batch(&mut self) -> ReportBatch {
        let (mut batch, mut bytes) = (ReportBatch::default(), 0);
        while bytes < BATCH_BYTES
            && let Some((run, received)) = self.take_change()
        {
            bytes += received.as_ref().map_or(size_of::<RunId>(), |received| received.report.bytes());
            match received {
                Some(received) => batch.changed.push(received.report),
                None => batch.gone.push(run),
            }
        }
        batch
    }
}

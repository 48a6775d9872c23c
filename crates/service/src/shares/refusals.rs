//! Remembers the tokens that have reached a share, for the log, the warnings and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::WarningType;
use jiff::Timestamp;

use super::ShareError;
use crate::{UnixMillis, Warning, to_sentence};

/// This bounds the warnings and the series of the metric. The record that was refused longest ago goes first.
const RECORDS_MAX: usize = 100;
/// A warning lasts at least this long, and each record is logged at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// How often a token was refused a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareRefusalCount {
    pub token: Arc<str>,
    pub resource: &'static str,
    pub count: u64,
}

/// The records, by the names of their token and resource.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<(Arc<str>, &'static str), Record>);

struct Record {
    latest: ShareError,
    count: u64,
    refused_at: Instant,
    logged_at: Option<Instant>,
    /// The start of the current warning, or `None` if it has ended.
    since: Option<UnixMillis>,
}

impl Refusals {
    pub fn record(&mut self, error: &ShareError) {
        let now = Instant::now();
        let record = self.0.entry((Arc::clone(&error.token), error.resource.name())).or_insert_with(|| {
            Record { latest: error.clone(), count: 0, refused_at: now, logged_at: None, since: None }
        });
        if record.since.is_none() || now - record.refused_at >= REPORT_INTERVAL {
            record.since = Some(UnixMillis(Timestamp::now().as_millisecond().try_into().unwrap_or(0)));
        }
        record.latest = error.clone();
        record.count += 1;
        record.refused_at = now;
        if record.logged_at.is_none_or(|logged_at| now - logged_at >= REPORT_INTERVAL) {
            record.logged_at = Some(now);
            tracing::warn!(token = %error.token, resource = error.resource.name(), "{error}");
        }
        if self.0.len() > RECORDS_MAX {
            let oldest =
                self.0.iter().min_by_key(|(_, record)| record.refused_at).map(|(key, _)| key.clone());
            self.0.retain(|key, _| Some(key) != oldest.as_ref());
        }
    }

    pub fn counts(&self) -> Vec<ShareRefusalCount> {
        let counts = self.0.iter().map(|((token, resource), record)| ShareRefusalCount {
            token: Arc::clone(token),
            resource,
            count: record.count,
        });
        counts.collect()
    }

    pub fn warnings(&mut self, holds_share: impl Fn(&ShareError) -> bool) -> Vec<Warning> {
        let warnings = self.0.values_mut().filter_map(|record| {
            let is_recent = record.refused_at.elapsed() < REPORT_INTERVAL;
            record.since = record.since.filter(|_| is_recent || holds_share(&record.latest));
            Some(Warning {
                kind: WarningType::ShareReached.name().to_owned(),
                since: Some(record.since?),
                detail: to_sentence(&format!("{}, so the node refuses it more", record.latest)),
            })
        });
        warnings.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Resource;

    #[test]
    fn records_are_bounded_and_a_warning_ends_with_its_cause() {
        let mut refusals = Refusals::default();
        for number in 0..2 * RECORDS_MAX {
            let token = number.to_string().into();
            refusals.record(&ShareError { token, resource: Resource::Exports, share: 2, limit: 3 });
        }
        assert_eq!(refusals.warnings(|_| false).len(), RECORDS_MAX);
        refusals.0.values_mut().for_each(|record| record.refused_at -= REPORT_INTERVAL);
        assert_eq!(refusals.warnings(|_| true).len(), RECORDS_MAX);
        assert!(refusals.warnings(|_| false).is_empty() && refusals.warnings(|_| true).is_empty());
        assert_eq!(refusals.counts().len(), RECORDS_MAX);
    }
}

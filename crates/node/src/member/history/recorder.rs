//! Records the writes of one request.

use std::sync::Arc;

use history::record::{Body, Cause, Client, RECORD_BYTES_MAX, Record, Write};
use history::removals::{Removal, Target, fingerprint};
use model::{Entry, Expiry, Hlc, Key, TtlAdoption, compact};
use requests::undo::are_equal;
use service::Author;

use super::ChangeHistory;

/// The default records nothing.
#[derive(Clone, Default)]
pub struct Recorder(Option<(Arc<ChangeHistory>, Author, Cause)>);

/// The entry that a write is about to replace.
pub struct Replaced {
    time_us: u64,
    entry: Entry,
}

pub fn to_client(author: &Author) -> Client<'_> {
    Client { name: author.name.as_deref(), address: author.address }
}

impl Recorder {
    pub fn new(history: &Arc<ChangeHistory>, author: &Author, cause: Cause) -> Self {
        let author = if history.prefixes.is_empty() { Author::default() } else { author.clone() };
        Self(Some((Arc::clone(history), author, cause)))
    }

    /// Queues a removal, whether or not the key is recorded.
    pub fn record_removal(&self, key: &Key, target: Target, had_effect: bool, stamp: Hlc) {
        if let Some((history, ..)) = &self.0 {
            history.append_removal(Body::Removal(Removal {
                key: fingerprint(key.as_bytes()),
                target,
                had_effect,
                stamp,
            }));
        }
    }

    /// Returns `None` if the key is not recorded. Call this under the store's write lock, so that the times of a key's
    /// records have the order of its writes.
    pub fn observe(&self, key: &Key, stored: &Entry) -> Option<Replaced> {
        let (history, ..) = self.0.as_ref().filter(|(history, ..)| !history.prefixes.is_empty())?;
        let is_recorded =
            history.prefixes.iter().any(|prefix| key.as_bytes().starts_with(prefix)) && !key.is_reserved();
        is_recorded.then(|| Replaced { time_us: history.next_time_us(), entry: stored.clone() })
    }

    /// Queues the record of a write that the store has accepted, unless it has changed no value.
    pub fn record(&self, key: &Key, replaced: Option<Replaced>, new_entry: &Entry) {
        let (Some((history, author, cause)), Some(Replaced { time_us, entry })) = (&self.0, replaced) else {
            return;
        };
        let now = Hlc::end_of_millisecond(time_us / 1_000);
        let [old, new] = [&entry, new_entry].map(|entry| entry.values_at(now, TtlAdoption::default()));
        if are_equal(&old, &new) {
            return;
        }
        if new.iter().any(|value| value.ttl.expiry != Expiry::NEVER) {
            self.record_removal(key, Target::Expiry, true, new_entry.context().max_timestamp());
        }
        let bytes = entry.estimated_size() + new_entry.estimated_size();
        if bytes > RECORD_BYTES_MAX {
            return history.writes.skip(time_us);
        }
        let mut encoded = Vec::with_capacity(bytes);
        compact::encode_into(&entry, &mut encoded);
        let before_bytes = encoded.len();
        compact::encode_into(new_entry, &mut encoded);
        let (before, after) = encoded.split_at(before_bytes);
        let write = Write { client: to_client(author), cause: *cause, key: key.as_bytes(), before, after };
        history.writes.append(&Record { time_us, body: Body::Write(write) });
    }
}

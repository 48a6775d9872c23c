//! Tells a preview which keys hold locks. The node itself spares them when they are written.

use std::collections::HashSet;

use api::Skipped;
use client::Client;
use model::{ExportWriter, Key};

use super::source::{foreign_entry, foreign_header};

/// The longest keys then fit into the 1 MiB that a proxy accepts.
const REQUEST_KEYS_MAX: usize = 500;

/// Follows the key in a line of a report.
pub(crate) const LOCK_REASON: &str = "it is a lock, which only its holder may write";

/// Returns those of `keys` that hold locks, which the dry run of a restore reveals. Only an admin may ask a member for one, so
/// other clients learn of no lock.
pub(crate) async fn find_locks(client: &Client, keys: &[Key]) -> Vec<Key> {
    let mut locks = Vec::new();
    for keys in keys.chunks(REQUEST_KEYS_MAX) {
        let (entry, mut body) = (foreign_entry(Vec::new()), Vec::new());
        let mut writer = ExportWriter::start(&foreign_header(), &mut body);
        keys.iter().for_each(|key| writer.write_entry(key, &entry, &[0; 16], &mut body));
        writer.finish(&[0; 16], &[], &mut body);
        let Ok(preview) = client.restore(body, /* dry_run */ true).await else { break };
        let skipped = preview.skipped.into_iter().filter(|skipped| skipped.reason == Skipped::LOCKED);
        let names: HashSet<String> = skipped.map(|skipped| skipped.key).collect();
        locks.extend(keys.iter().filter(|key| names.contains(&key.to_percent())).cloned());
    }
    locks
}

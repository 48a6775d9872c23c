//! Imports the whole entries that a removed member has saved, through `POST /v1/recover`.

use std::path::Path;

use client::{RecoveredKey, RecoveryOptions, RecoveryOutcome};
use command::error::CliError;
use command::output;
use model::{ClusterId, ExportHeader, ExportWriter, Hlc};
use storage::QuarantinedEntry;

use super::receipts::Receipts;
use super::{Change, ImportOutcome, ImportRow, QuarantinedItem, list_items};
use crate::endpoint::RemoteClient;

const REQUEST_ENTRIES_MAX: usize = 512;
/// A request ends with the entry that reaches this size.
const REQUEST_BYTES: usize = 1 << 20;

pub(super) struct Recovery<'a> {
    remote: &'a RemoteClient,
    cluster: ClusterId,
    bring_back: bool,
    receipts: Receipts,
}

impl<'a> Recovery<'a> {
    pub fn new(
        remote: &'a RemoteClient,
        cluster: ClusterId,
        file: &Path,
        bring_back: bool,
    ) -> Result<Self, CliError> {
        let receipts = if bring_back { Receipts::empty(file) } else { Receipts::load(file)? };
        Ok(Self { remote, cluster, bring_back, receipts })
    }

    pub async fn run(&self, entries: &[QuarantinedEntry], dry_run: bool) -> Result<Vec<ImportRow>, CliError> {
        let (mut rows, mut pending) = (Vec::new(), Vec::new());
        for saved in entries {
            let (outcome, reason) = match saved {
                _ if self.receipts.contains(saved) => (ImportOutcome::AlreadyPresent, None),
                _ if saved.key.is_reserved() => (
                    ImportOutcome::Refused,
                    Some("it belongs to the cluster itself; check `mangrove token list`, and repeat any change".to_owned()),
                ),
                _ => {
                    pending.push(saved);
                    continue;
                }
            };
            rows.extend(
                list_items(saved).iter().map(|item| ImportRow::new(item, outcome, 0, reason.clone())),
            );
        }
        let (mut pending, mut can_save_receipts) = (pending.into_iter().peekable(), !dry_run);
        while let Some(first) = pending.next() {
            let replicated_until = self.replicated_until(first);
            let (mut batch, mut bytes) = (vec![first], first.entry.estimated_size());
            while batch.len() < REQUEST_ENTRIES_MAX
                && bytes < REQUEST_BYTES
                && let Some(next) = pending.next_if(|next| self.replicated_until(next) == replicated_until)
            {
                bytes += next.entry.estimated_size();
                batch.push(next);
            }
            let options = RecoveryOptions {
                replicated_until: replicated_until.as_u64(),
                bring_back: self.bring_back,
                dry_run,
            };
            let keys = self.remote.client.recover(self.encode(&batch), options).await?.keys;
            if keys.len() != batch.len() {
                return Err(CliError::Failed(
                    "the node has not reported on every key; run the import again".into(),
                ));
            }
            let mut imported = Vec::new();
            for (saved, report) in batch.into_iter().zip(keys) {
                let key_rows = build_rows(saved, &report);
                if key_rows
                    .iter()
                    .all(|row| !matches!(row.outcome, ImportOutcome::Refused | ImportOutcome::Locked))
                {
                    imported.push(saved);
                }
                rows.extend(key_rows);
            }
            if can_save_receipts && let Err(error) = self.receipts.save(&imported) {
                can_save_receipts = false;
                output::print_stderr(&format!(
                    "{} cannot be written ({error}), so another import would bring back what clients remove until then",
                    self.receipts.path.display()
                ));
            }
        }
        Ok(rows)
    }

    fn replicated_until(&self, saved: &QuarantinedEntry) -> Hlc {
        let bounds = saved.bounds.unwrap_or_default();
        if self.bring_back { bounds.saved_after } else { bounds.replicated_until }
    }

    fn encode(&self, batch: &[&QuarantinedEntry]) -> Vec<u8> {
        let (header, mut body) =
            (ExportHeader { cluster: self.cluster, started_ms: 0, prefix: Vec::new() }, Vec::new());
        let mut writer = ExportWriter::start(&header, &mut body);
        batch.iter().for_each(|saved| writer.write_entry(&saved.key, &saved.entry, &[0; 16], &mut body));
        writer.finish(&[0; 16], &[], &mut body);
        body
    }
}

fn build_rows(saved: &QuarantinedEntry, report: &RecoveredKey) -> Vec<ImportRow> {
    let mut items = list_items(saved);
    // A later write to the key hides a removal or a TTL update from the listing.
    let has_other_changes = report.removed > 0 || report.ttl.is_some();
    if has_other_changes && items.iter().all(|item| matches!(item.change, Change::Value(_))) {
        let dot = saved.entry.context().latest_writes().max();
        items.extend(dot.map(|dot| QuarantinedItem::new(saved, Change::Update(dot))));
    }
    let build_row = |item: &QuarantinedItem| {
        let outcome = match &item.change {
            Change::Value(sibling) => {
                let index = saved.entry.siblings().partition_point(|other| other.dot() < sibling.dot());
                report.values.get(index).copied()
            }
            Change::Delete(_) | Change::Update(_) if report.removed > 0 => Some(RecoveryOutcome::Brought),
            Change::Delete(_) | Change::Update(_) => report.ttl,
        };
        let (outcome, reason) = match outcome.unwrap_or(RecoveryOutcome::There) {
            _ if report.refused.is_some() => (ImportOutcome::Refused, report.refused.clone()),
            _ if report.locked => (ImportOutcome::Locked, None),
            RecoveryOutcome::Brought => (ImportOutcome::Added, None),
            RecoveryOutcome::There => (ImportOutcome::AlreadyPresent, None),
            RecoveryOutcome::Superseded => (ImportOutcome::Superseded, None),
            RecoveryOutcome::Expired => (ImportOutcome::Expired, None),
            RecoveryOutcome::Compacted => {
                let reason = "the counter has combined the increments of that day, so it is unknown how many of these it \
                              includes; add what is missing yourself";
                (ImportOutcome::Refused, Some(reason.to_owned()))
            }
        };
        ImportRow::new(item, outcome, usize::try_from(report.siblings).unwrap_or(usize::MAX), reason)
    };
    items.iter().map(build_row).collect()
}

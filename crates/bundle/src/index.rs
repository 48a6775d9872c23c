//! The *index* of a bundle is a hash with one field for each record, so concurrent publishes merge.

use std::collections::BTreeMap;

use api::reports::index_key;
use bytes::Bytes;

use crate::archive::Content;
use crate::record::{Record, Revision, RevisionId};
use crate::signature::PublicKey;

/// The untrusted fields of an index, by name.
pub type Fields = BTreeMap<Bytes, Bytes>;

/// Returns the ID in the name of a field, whose value may be invalid.
pub fn field_id(field: &[u8]) -> Option<RevisionId> {
    str::from_utf8(field).ok()?.split_once('.')?.0.parse().ok()
}

#[derive(Debug, Clone, Default)]
pub struct Index {
    /// The valid records, the newest first.
    pub records: Vec<Record>,
    /// The names of all fields, including invalid ones.
    pub fields: Vec<Bytes>,
    /// The reason why the newest field was ignored, if it was.
    pub problem: Option<String>,
}

impl Index {
    pub fn parse(bundle: &str, fields: &Fields, trusted: &[PublicKey]) -> Self {
        let mut index = Self { fields: fields.keys().cloned().collect(), ..Self::default() };
        // No publish can overtake a field without an ID, so it matters only if there is no other.
        let newest = fields.keys().max_by_key(|field| field_id(field));
        for (field, value) in fields.iter().rev() {
            match Record::decode(bundle, field, value, trusted) {
                Ok(record) => index.records.push(record),
                Err(reason) if Some(field) == newest => {
                    index.problem = Some(match field_id(field) {
                        Some(id) => format!("the revision {id} {reason}"),
                        None => {
                            format!("the field {} of {} {reason}", field.escape_ascii(), index_key(bundle))
                        }
                    })
                }
                Err(_) => {}
            }
        }
        index
    }

    pub fn highest_id(&self) -> Option<RevisionId> {
        self.records.first().map(|record| record.revision.id)
    }

    /// Returns the highest revision that covers a position.
    pub fn target(&self, position: u32) -> Option<&Record> {
        self.records.iter().find(|record| position < record.threshold)
    }

    /// Returns the finished revisions, the newest first.
    pub fn finished(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| record.is_final())
    }

    /// Returns the revision that is the target of some agents, but not of all.
    pub fn unfinished(&self) -> Option<&Record> {
        self.target(0).filter(|record| !record.is_final())
    }

    /// Returns the last record of each revision, the newest first.
    pub fn revisions(&self) -> impl Iterator<Item = &Record> {
        self.records.chunk_by(|a, b| a.revision.id == b.revision.id).filter_map(<[Record]>::first)
    }

    /// Returns the records of the revisions above `id`, the oldest first.
    fn above(&self, id: RevisionId) -> impl Iterator<Item = &Record> {
        self.records.iter().rev().filter(move |record| record.revision.id > id)
    }

    /// Returns whether most agents had failed to install a revision. They may recover while it is current, so the last
    /// publisher that saw it decides.
    pub fn has_failed(&self, id: RevisionId) -> bool {
        let successor = self.above(id).find(|record| record.is_final()).map(|record| record.revision.id);
        let witnesses =
            self.above(id).filter(|record| successor.is_none_or(|last| record.revision.id <= last));
        witnesses.filter(|record| !record.is_rollback()).last().is_some_and(|record| record.fixes == Some(id))
    }

    /// Returns whether a later rollback has taken back the files of a revision.
    pub fn is_withdrawn(&self, Revision { id, content }: Revision) -> bool {
        self.above(id).any(|record| {
            record.is_rollback()
                && record.withdraws.is_some_and(|withdrawn| withdrawn.hash == content.hash)
                && record.revision.content.hash != content.hash
        })
    }

    /// Returns the *last good* revision before a record: the highest finished one that has neither failed nor been rolled
    /// back. If the record is final, revisions with its files do not count. Every way of going back uses this (R17).
    pub fn last_good(&self, before: &Record) -> Option<&Record> {
        self.alternatives(before).find(|record| !self.is_withdrawn(record.revision))
    }

    fn alternatives<'a>(&'a self, before: &Record) -> impl Iterator<Item = &'a Record> + use<'a> {
        let (Revision { id, content }, is_final) = (before.revision, before.is_final());
        self.finished().filter(move |Record { revision, .. }| {
            revision.id < id
                && !(is_final && revision.content.hash == content.hash)
                && !self.has_failed(revision.id)
        })
    }

    /// Returns the revision that a rollback restores by default. A second rollback undoes the first.
    pub fn previous(&self) -> Option<&Record> {
        let newest = self.target(0)?;
        if newest.is_rollback() { self.alternatives(newest).next() } else { self.last_good(newest) }
    }

    /// Returns the files that a rollback to `restored` takes back. A repeated rollback takes back the same ones.
    pub fn withdrawn_by(&self, restored: Content) -> Option<Content> {
        let Record { revision, withdraws, .. } = self.target(0)?;
        withdraws.filter(|_| revision.content.hash == restored.hash).or(Some(revision.content))
    }
}

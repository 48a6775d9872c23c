//! The *index* of a bundle is a hash with one field for each record, so concurrent publishes merge.

use std::collections::BTreeMap;

use api::reports::index_key;
use bytes::Bytes;

use crate::record::{Record, RevisionId};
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

    /// Returns the *target* of an agent, which is the highest revision that covers it.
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

    pub fn has_failed(&self, id: RevisionId) -> bool {
        self.records.iter().any(|record| record.fixes == Some(id))
    }

    /// Returns the revision that a rollback restores by default.
    pub fn previous(&self) -> Option<&Record> {
        let newest = self.target(0)?;
        self.finished()
            .filter(|record| !self.has_failed(record.revision.id))
            .find(|record| !newest.is_final() || record.revision.content.hash != newest.revision.content.hash)
    }
}

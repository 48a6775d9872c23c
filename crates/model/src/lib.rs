//! Mangrove's data model: the entry stored under a key, the merge of two replicas' entries, and their exact
//! encodings for hashing, for storage and for clients.
//!
//! The crate performs no I/O and reads no clock.
//!
//! The model is based on dotted version vectors, extended with a floor (a timestamp up to which the writes of
//! all writers count as seen). An [`Entry`] consists of a [`Context`] (the set of writes that the entry has
//! seen) and zero or more [`Sibling`]s (concurrent values). [`Entry::merge`] is a semilattice join, so
//! replicas converge even if they exchange entries repeatedly and in any order.
//!
//! See Preguiça, Baquero, Almeida, Fonte, Gonçalves, "Dotted Version Vectors", 2012, and the optimized OR-set
//! merge in Bieniusa et al., "An optimized conflict-free replicated set", 2012.
//!
//! | module | contents |
//! |---|---|
//! | `ids` | node, writer and cluster IDs, and the secret key for entry digests |
//! | `key` | [`Key`], [`Token`] (a key's hash position) and percent-encoding |
//! | `scope` | [`Scope`]: the key prefixes of a follower |
//! | `time` | [`Hlc`] (a hybrid logical clock timestamp), [`Dot`] (the ID of a write) and [`Expiry`] |
//! | `context` | [`Context`]: a version vector with a floor |
//! | `sibling` | [`Sibling`] and its [`Kind`] |
//! | `entry` | [`Entry`] and the merge |
//! | `delta` | the summaries and deltas that replicas exchange |
//! | `patch` | [`Patch`]: an entry without the siblings that its receiver is assumed to have |
//! | `component`, `counter` | the parts of counters, hashes and sets, and the sum of a counter |
//! | `ttl` | the effective expiry of siblings, and the removal of expired ones |
//! | `value` | [`Value`]: what a client sees of an entry |
//! | `lock` | which values count as locks |
//! | `operation` | [`Operation`]: a client's change to a counter, hash, set or TTL |
//! | `canonical` | the canonical encoding that is hashed |
//! | `compact` | the encoding of an entry in the store |
//! | `stored` | the self-verifying encoding of an entry, for exports |
//! | `codec` | the varints and the reader that both encodings use |
//! | `export` | the export file format, and `ShownHash` (the keyed hash that users see instead of a digest) |
//! | `context_token` | the signed string that records which writes a client has seen |
//! | `options` | the consistency level (`HowMany`) and preconditions (entity `Tags`) of a request |
//! | `text` | the decoding of bytes to text |
//! | `trace` | the W3C `traceparent` header |
//! | `hex` | hexadecimal formatting |
//! | `frozen` | golden-file tests that keep the encodings from changing |

#![deny(missing_docs)]

pub mod canonical;
mod codec;
pub mod compact;
mod component;
mod context;
pub mod context_token;
mod counter;
mod delta;
mod entry;
mod expiry_gc;
mod export;
#[cfg(test)]
mod frozen;
pub mod hex;
mod ids;
mod key;
mod lock;
mod operation;
mod options;
mod patch;
mod scope;
mod sibling;
pub mod stored;
pub mod text;
mod time;
mod trace;
mod ttl;
mod value;
mod version_vector;

pub use component::{Component, Contribution};
pub use context::Context;
pub use context_token::{ClientContext, ContextTokenError, ContextTokenKey};
pub use counter::{Counter, parse_integer};
pub use delta::{Delta, DeltaSibling, EntrySummary, MissingSiblingError, SiblingSummary};
pub use entry::{Entry, EntryError, MergeOutcome};
pub use export::{
    EXPORT_RANGE_COUNT, ExportEntry, ExportFormatError, ExportHeader, ExportItem, ExportReader,
    ExportTrailer, ExportWriter, ShownHash,
};
pub use ids::{ClusterId, DigestKey, Hash, IdError, NodeId, WriterId};
pub use key::{KEY_BYTES_MAX, Key, KeyError, RESERVED_PREFIX, Token, prefix_from_percent, prefix_to_percent};
pub use lock::{Lock, has_lock_format};
pub use operation::{Action, Condition, NewTtl, Operation, Outcome, Part};
pub use options::{HowMany, HowManyError, Preconditions, SiblingSelection, Tags, TagsError};
pub use patch::Patch;
pub use scope::{Scope, ScopeError};
pub use sibling::{Extension, Kind, Sibling};
pub use stored::EntryDecodeError;
pub use time::{Dot, Expiry, Hlc};
pub use trace::{SpanRef, TraceParent, TraceParentError};
pub use ttl::{Ttl, TtlAdoption, TtlMarker};
pub use value::{Contents, Value, ValueType};

//! Mangrove's data model: what is stored under a key, how two replicas' versions of it become one, and
//! the exact bytes that are hashed, stored and handed to clients.
//!
//! Everything here is a pure value: no IO, no clock, no task. The rules are those of dotted version
//! vectors with a floor: an [`Entry`] is a [`Context`] (which writes it has seen) and zero or more
//! [`Sibling`]s (concurrent values). [`Entry::merge`] is a join, so replicas may exchange entries in any
//! order, any number of times, and end equal. (Preguiça, Baquero, Almeida, Fonte, Gonçalves, "Dotted
//! Version Vectors", 2012; the optimised-OR-set merge of Bieniusa et al., "An optimized conflict-free
//! replicated set", 2012.)
//!
//! | file | what it holds |
//! |---|---|
//! | `ids` | node, writer and cluster ids, the digest key |
//! | `key` | [`Key`], [`Token`], percent-encoding |
//! | `time` | [`Hlc`], [`Dot`], [`Expiry`] |
//! | `context` | [`Context`]: floor and greatest timestamp per writer |
//! | `entry` | [`Sibling`], [`Entry`], merge; what one replica must send another so that both hold the same entry |
//! | `canonical` | the bytes that are hashed, written by hand |
//! | `stored` | the form in which an entry is kept on disk |
//! | `export` | the form of an export: entries on their way to a file, and back |
//! | `context_token` | what a client has seen, how much of that a node may act on, and the token that carries it, bound by a MAC |
//! | `options` | how many members are to take part in a read or a write, and its conditions |
//! | `text` | text files as people save them |
//! | `trace` | where something hangs in a trace |
//! | `hex` | bytes as people are shown them |

pub mod canonical;
mod context;
pub mod context_token;
mod entry;
mod export;
#[cfg(test)]
mod frozen;
pub mod hex;
mod ids;
mod key;
mod options;
pub mod stored;
pub mod text;
mod time;
mod trace;

pub use context::Context;
pub use context_token::{ClientContext, ContextTokenError, ContextTokenKey};
pub use entry::{
    Delta, DeltaSibling, Entry, EntryError, EntrySummary, MergeOutcome, MissingSiblingError, Sibling,
};
pub use export::{
    EXPORT_RANGE_COUNT, ExportEntry, ExportFormatError, ExportHeader, ExportItem, ExportReader,
    ExportTrailer, ExportWriter, ShownHash,
};
pub use ids::{ClusterId, DigestKey, Hash, IdError, NodeId, WriterId};
pub use key::{KEY_BYTES_MAX, Key, KeyError, RESERVED_PREFIX, Token, prefix_from_percent, prefix_to_percent};
pub use options::{HowMany, HowManyError, Preconditions, Tags, TagsError};
pub use stored::EntryDecodeError;
pub use time::{Dot, Expiry, Hlc};
pub use trace::{SpanRef, TraceParent, TraceParentError};

//! The integration tests. The other tests of this crate are in `src/tests`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

#[expect(clippy::disallowed_methods, reason = "these tests read and write the fuzz seeds")]
mod seeds;

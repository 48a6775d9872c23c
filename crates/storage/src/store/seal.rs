//! A *seal* binds data that a clean stop saves in a cache file to the store's contents. The next start accepts the data
//! only if the store has the same root and digest key, so it ignores a file that is old, damaged or from another store.

use merkle::RangeDigest;
use model::DigestKey;

/// The size of a seal, which is a keyed hash.
pub(super) const SEAL_BYTES: usize = blake3::OUT_LEN;

#[derive(Clone, Copy)]
pub(super) struct Sealer<'a> {
    pub root: RangeDigest,
    pub digest_key: &'a DigestKey,
}

impl Sealer<'_> {
    /// Appends the seal to `data`. `format` names the kind of the data and the version of its encoding.
    pub fn seal(self, format: &[u8; 8], data: &mut Vec<u8>) {
        let hash = self.hash(format, data);
        data.extend_from_slice(hash.as_bytes());
    }

    /// Returns the data without its seal, if the seal matches.
    pub fn unseal<'a>(self, format: &[u8; 8], sealed: &'a [u8]) -> Option<&'a [u8]> {
        let (data, seal) = sealed.split_last_chunk::<SEAL_BYTES>()?;
        (self.hash(format, data) == *seal).then_some(data)
    }

    fn hash(self, format: &[u8; 8], data: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.digest_key.0);
        hasher.update(data);
        hasher.update(format);
        hasher.update(&self.root.count.to_be_bytes());
        hasher.update(&self.root.sum.to_be_bytes());
        hasher.finalize()
    }
}

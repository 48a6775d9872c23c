//! Canned responses of the fake service for Merkle tree ranges, exports and imports.

use api::{Imported, Refused, TreeEntry, TreePart, TreeRange};
use futures_util::{StreamExt, stream};
use model::{ClusterId, Key, NodeId};
use service::{
    ExportStream, ImportRequest, KeyDifference, RangeComparison, ServiceError, TreeComparison, TreePath,
};

/// Returns a tree range that lists all of `keys`, with two placeholder subranges (`parts`).
pub fn build_tree_range<'a>(path: TreePath, keys: impl Iterator<Item = &'a Vec<u8>>) -> TreeRange {
    let entries: Vec<_> =
        keys.map(|key| TreeEntry { key: Key::new(key.clone()).unwrap(), hash: [1; 16] }).collect();
    let total = TreePart { count: entries.len() as u64, hash: [0xab; 16] };
    let (cluster, node_id, node) = (ClusterId([9; 16]), NodeId(1), "a".to_owned());
    TreeRange {
        cluster,
        node_id,
        node,
        path: path.to_hex(),
        count: total.count,
        hash: total.hash,
        parts: vec![total; 2],
        entries: Some(entries),
    }
}

/// Reports every local key as missing on the peer.
pub fn compare<'a>(peer: String, path: TreePath, keys: impl Iterator<Item = &'a Vec<u8>>) -> TreeComparison {
    let to_difference = |key: &Vec<u8>| KeyDifference {
        key: Key::new(key.clone()).unwrap(),
        has_local_entry: true,
        has_remote_entry: false,
    };
    let differing_keys: Vec<KeyDifference> = keys.map(to_difference).collect();
    let total = RangeComparison {
        local_entries: differing_keys.len() as u64,
        remote_entries: 0,
        equal: differing_keys.is_empty(),
    };
    TreeComparison {
        peer,
        path,
        whole_range: total,
        subranges: if path.digit_count < 16 { vec![total; 16] } else { Vec::new() },
        differing_subranges: Vec::new(),
        differing_keys: Some(differing_keys),
    }
}

/// Returns a stream of two chunks: the bytes of `prefix`, and then the literal `"rest"`. An error follows if
/// `fails` is set. If the prefix is `"large"`, the first chunk is instead bigger than a socket's buffers.
pub fn build_export(prefix: Vec<u8>, fails: bool) -> ExportStream {
    let first_chunk = if prefix == b"large" { vec![7; 16 << 20] } else { prefix };
    let failure = fails.then(|| Err(ServiceError::WritesStopped { reason: "the disk".into() }));
    stream::iter([Ok(first_chunk.into()), Ok("rest".into())].into_iter().chain(failure)).boxed()
}

/// Rejects every entry. The response also echoes the request's flags, so that tests can check them. The field
/// `brought` (new values) is 1 if `undelete` is set. Likewise, the field `restored` reports `restore`, and
/// the field `there` (values that were already present) reports `dry_run`.
pub fn import(request: &ImportRequest) -> Imported {
    let refused =
        request.entries.iter().map(|entry| Refused { key: entry.key.to_percent(), reason: "no".into() });
    let (imported, already_present) = (u64::from(request.undelete), u64::from(request.dry_run));
    let restored = u64::from(request.restore);
    Imported {
        brought: imported,
        restored,
        there: already_present,
        refused: refused.collect(),
        ..Imported::default()
    }
}

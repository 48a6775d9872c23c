//! Models Cassandra's repair. Each session builds a Merkle tree with 2^15 leaves over the token range, sends
//! it in full, and then exchanges all rows of the differing leaves.

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Item, Key, Workload, diff_items};

const LEAF_BITS: u32 = 15;
type Hash = [u8; 32];

/// The entries of one replica, in token order.
type Rows = Vec<(u64, Item)>;

pub struct FullTreeMethod {
    first: Rows,
    second: Rows,
}

fn sort_by_token(items: &[Item]) -> Rows {
    let token = |key: &Key| u64::from_be_bytes(blake3::hash(key).as_bytes()[..8].try_into().unwrap());
    let mut rows: Rows = items.iter().map(|item| (token(&item.0), *item)).collect();
    rows.sort_unstable();
    rows
}

fn leaf_index(token: u64) -> u32 {
    (token >> (64 - LEAF_BITS)) as u32
}

/// Returns the hash of each leaf, which is the XOR of its rows' hashes.
fn hash_leaves(rows: &Rows) -> Vec<Hash> {
    let mut leaves = vec![[0; 32]; 1 << LEAF_BITS];
    for (token, (key, digest)) in rows {
        let mut hasher = blake3::Hasher::new();
        hasher.update(key).update(&digest.to_be_bytes());
        let leaf_hash: &mut Hash = &mut leaves[leaf_index(*token) as usize];
        leaf_hash
            .iter_mut()
            .zip(hasher.finalize().as_bytes())
            .for_each(|(accumulated, byte)| *accumulated ^= byte);
    }
    leaves
}

/// Returns the rows in the given leaves.
fn rows_in_leaves(rows: &Rows, leaves: &[u32]) -> Vec<Item> {
    let mut items = Vec::new();
    for leaf in leaves {
        let from = rows.partition_point(|row| leaf_index(row.0) < *leaf);
        items.extend(rows[from..].iter().take_while(|row| leaf_index(row.0) == *leaf).map(|row| row.1));
    }
    items
}

/// Encodes each row as its key and 8 bytes of its version. Values are not counted.
fn encode_rows(rows: &[Item]) -> Vec<(Key, [u8; 8])> {
    rows.iter().map(|(key, digest)| (*key, (*digest as u64).to_be_bytes())).collect()
}

fn decode_rows(rows: &[(Key, [u8; 8])]) -> Vec<Item> {
    let mut rows: Vec<Item> = rows.iter().map(|row| (row.0, u64::from_be_bytes(row.1).into())).collect();
    rows.sort_unstable();
    rows
}

impl ReconciliationMethod for FullTreeMethod {
    /// The leaf hashes, which exist only during a session.
    type State = Vec<Hash>;

    const NAME: &'static str = "full tree, 2^15 leaves";
    const SETTINGS: &'static str = "as in Cassandra: rebuilt from all rows in each session, 32-byte hashes, differing \
        leaves streamed in both directions; only leaf hashes are sent, since they determine the inner nodes; a row \
        counts as its key and 8 bytes of its version; disk reads are not counted";

    fn build_state(common: &[Item]) -> Vec<Hash> {
        hash_leaves(&sort_by_token(common))
    }

    fn build_pair(_: &Vec<Hash>, workload: &Workload) -> FullTreeMethod {
        FullTreeMethod {
            first: sort_by_token(&workload.first_items()),
            second: sort_by_token(&workload.second_items()),
        }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats { round_trips: 1, ..SessionStats::default() };
        session.send(&LEAF_BITS);
        let remote = session.send(&hash_leaves(&self.second));
        let local = hash_leaves(&self.first);
        let differs = |(_, (local, remote)): &(u32, (&Hash, &Hash))| local != remote;
        let differing_leaves: Vec<u32> =
            (0..).zip(local.iter().zip(&remote)).filter(differs).map(|(leaf, _)| leaf).collect();
        if differing_leaves.is_empty() {
            return session;
        }
        let local_rows = encode_rows(&rows_in_leaves(&self.first, &differing_leaves));
        let (requested_leaves, local_rows) = session.send(&(differing_leaves, local_rows));
        session.round_trips += 1;
        let remote_rows = session.send(&encode_rows(&rows_in_leaves(&self.second, &requested_leaves)));
        session.rows = local_rows.len() + remote_rows.len();
        session.differing_keys = diff_items(&decode_rows(&local_rows), &decode_rows(&remote_rows));
        session
    }
}

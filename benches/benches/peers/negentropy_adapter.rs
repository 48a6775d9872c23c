//! Adapts the `negentropy` crate, which performs range-based set reconciliation over a sorted list of IDs.

use negentropy::{Id, Negentropy, NegentropyStorageVector};

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Item, Key, Workload};

pub struct NegentropyMethod {
    first: NegentropyStorageVector,
    second: NegentropyStorageVector,
}

/// Returns a 32-byte ID that consists of the key and the digest. Both versions of an updated key therefore
/// fall into the same range, and the key can be recovered from the ID.
fn item_id(item: &Item) -> Id {
    let (key, digest) = item;
    let mut bytes = [0; 32];
    bytes[..16].copy_from_slice(key);
    bytes[16..].copy_from_slice(&digest.to_be_bytes());
    Id::from_byte_array(bytes)
}

fn build_storage(items: &[Item]) -> NegentropyStorageVector {
    let mut storage = NegentropyStorageVector::with_capacity(items.len());
    items.iter().for_each(|item| storage.insert(0, item_id(item)).unwrap());
    storage.seal().unwrap();
    storage
}

impl ReconciliationMethod for NegentropyMethod {
    type State = NegentropyStorageVector;

    const NAME: &'static str = "negentropy";
    const SETTINGS: &'static str = "negentropy 0.5.3: its own vector storage, no frame limit, timestamp 0 (the \
        shortest bounds); the id is the key and its digest, so that an update touches one range and not two";

    fn build_state(common: &[Item]) -> NegentropyStorageVector {
        build_storage(common)
    }

    fn build_pair(_: &NegentropyStorageVector, workload: &Workload) -> NegentropyMethod {
        NegentropyMethod {
            first: build_storage(&workload.first_items()),
            second: build_storage(&workload.second_items()),
        }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats::default();
        let mut initiator = Negentropy::borrowed(&self.first, 0).unwrap();
        let mut responder = Negentropy::borrowed(&self.second, 0).unwrap();
        let (mut have, mut need) = (Vec::new(), Vec::new());
        let mut query = Some(initiator.initiate().unwrap());
        while let Some(request) = query {
            let response = responder.reconcile(&request).unwrap();
            session.bytes += request.len() + response.len();
            session.round_trips += 1;
            query = initiator.reconcile_with_ids(&response, &mut have, &mut need).unwrap();
        }
        let key_of = |id: &Id| -> Key { id.as_bytes()[..16].try_into().unwrap() };
        session.differing_keys = have.iter().chain(&need).map(key_of).collect();
        session
    }

    /// The crate's storage does not support removal, so old IDs remain. This has little effect on the timing.
    fn apply_writes(storage: &mut NegentropyStorageVector, updates: &[(Item, Item)]) -> Option<()> {
        storage.unseal().unwrap();
        updates.iter().for_each(|(_, new)| storage.insert(0, item_id(new)).unwrap());
        storage.seal().unwrap();
        Some(())
    }
}

//! Adapts the `riblt` crate, which implements a rateless invertible Bloom lookup table (IBLT) over IDs.

use std::iter::Map;
use std::slice::Iter;

use riblt::{CodedSymbol, RatelessIBLT, Symbol, UnmanagedRatelessIBLT};
use serde::{Deserialize, Serialize};

use crate::method::{ReconciliationMethod, SessionStats};
use crate::workload::{Item, Workload};

/// The entries of two replicas. The crate maintains no state between sessions.
pub struct RibltMethod {
    first: Vec<Item>,
    second: Vec<Item>,
    /// The minimum number of cells needed to decode all differences.
    cells: usize,
}

/// Eight bytes of an entry's digest, which identify the key and its version.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Id([u8; 8]);

impl Symbol for Id {
    const BYTE_ARRAY_LENGTH: usize = 8;

    fn encode_to_bytes(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    fn decode_from_bytes(bytes: &Vec<u8>) -> Id {
        Id(bytes[..].try_into().unwrap())
    }
}

fn item_id(item: &Item) -> Id {
    Id((item.1 as u64).to_be_bytes())
}

type Table<'a> = RatelessIBLT<Id, Map<Iter<'a, Item>, fn(&'a Item) -> Id>>;

fn build_table(items: &[Item], cells: usize) -> Table<'_> {
    let mut table: Table<'_> = RatelessIBLT::new(items.iter().map(item_id as fn(&Item) -> Id));
    table.extend_coded_symbols(cells - 1);
    table
}

/// Returns the number of IDs decoded from the first `cells` cells, or `None` if decoding is incomplete.
fn try_peel(difference: &UnmanagedRatelessIBLT<Id>, cells: usize) -> Option<usize> {
    let mut prefix = UnmanagedRatelessIBLT { coded_symbols: difference.coded_symbols[..cells].to_vec() };
    let ids = prefix.peel_all_symbols().len();
    prefix.is_empty().then_some(ids)
}

/// Returns the minimum number of cells needed to decode all differences. Binary search works because adding
/// cells never makes decoding fail.
fn min_cells_to_decode(first: &[Item], second: &[Item], ids: usize) -> usize {
    let cells_max = (4 * ids).max(64);
    let remote = UnmanagedRatelessIBLT { coded_symbols: build_table(second, cells_max).coded_symbols };
    let difference = build_table(first, cells_max).collapse(&remote);
    let (mut too_few, mut enough) = (0, cells_max);
    while too_few + 1 < enough {
        let cells = (too_few + enough) / 2;
        match try_peel(&difference, cells) {
            Some(peeled) if peeled == ids => enough = cells,
            _ => too_few = cells,
        }
    }
    enough
}

impl ReconciliationMethod for RibltMethod {
    type State = ();

    const NAME: &'static str = "riblt";
    const SETTINGS: &'static str = "riblt 0.1.1: 8-byte ids, its own hash; the minimum number of cells is known in \
        advance (a real session sends more), and both sides compute only those cells";

    fn build_state(_: &[Item]) {}

    fn build_pair((): &(), workload: &Workload) -> RibltMethod {
        let (first, second) = (workload.first_items(), workload.second_items());
        let cells =
            min_cells_to_decode(&first, &second, workload.differing_keys().len() + workload.updated_count());
        RibltMethod { first, second, cells }
    }

    fn run_session(&self) -> SessionStats {
        let mut session = SessionStats { round_trips: 1, ..SessionStats::default() };
        let mut symbols = build_table(&self.second, self.cells).coded_symbols;
        symbols.truncate(self.cells);
        let coded_symbols: Vec<CodedSymbol<Id>> = session.send(&symbols);
        let mut local = build_table(&self.first, self.cells);
        let mut difference = local.collapse(&UnmanagedRatelessIBLT { coded_symbols });
        session.differing_ids = Some(difference.peel_all_symbols().len());
        assert!(difference.is_empty());
        session
    }

    fn skip_reason(differing: usize) -> Option<&'static str> {
        (differing > 10_000).then_some("riblt scans all cells for each decoded id, which takes minutes")
    }
}

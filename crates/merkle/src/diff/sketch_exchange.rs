//! Both sides of the sketch method, which finds differences with a rateless IBLT.
//!
//! The sketch is an array of *cells*, which hold sums in a prime field. The items that it sums are *units*:
//! small ranges of tokens (key hashes). The two sides take *turns*, and send one or more messages in each. A
//! *step* is one call into the state machine, which does a bounded amount of work.
//!
//! The responder, which accepted the session, sends the cells of its sketch. The initiator subtracts its own
//! cells and *peels* the result, which recovers the differing units one by one. The initiator requests more
//! cells until it has recovered all differing units. It then sends those units to the responder. Finally,
//! each side reports its own entries in those units to its caller. If decoding fails, both sides fall back to
//! the *tree method*, which compares their Merkle trees.

use super::message::{
    Blob, CELL_REQUESTS_MAX, DIFFERING_ENTRIES_PER_STEP, DiffError, DiffMessage, EXCESS_UNITS_MAX,
    HEADER_BYTES, MESSAGE_BYTES_MAX, MESSAGES_PER_TURN_MAX, MessageBody, PEELS_PER_STEP, READS_PER_STEP,
};
use super::plan::{ChoiceReason, DiffMethod, next_cell_count};
use super::search::{DiffSearch, PageReader, ScanJob, SearchMode, StepOutput, TokenSpan, TurnState};
use crate::estimator::ESTIMATOR_COUNTERS;
use crate::sketch::{
    DecodeStatus, PriorEstimate, SketchDecoder, SketchField, pack_cells, unit_token_range, unpack_cells,
};
use crate::snapshot::{SnapshotError, SnapshotReader};

/// The state of the initiator, the side that receives and decodes cells.
#[derive(Debug)]
pub(super) struct SketchReceiver {
    field: SketchField,
    cells_max: usize,
    estimated_units: u64,
    decoder: SketchDecoder,
    /// The cell index at which the peer's current turn must end. It is `None` in the first turn, because the
    /// peer decides how many cells to send first.
    requested_end: Option<usize>,
    cell_request_count: u32,
    reply: SketchReply,
}

/// The initiator's next reply.
#[derive(Debug)]
enum SketchReply {
    /// Decoding has not finished yet.
    Undecided,
    RequestCells(usize),
    /// The differing units, and the number of them that have been sent.
    SendUnits(Vec<u32>, usize),
    FallBack(ChoiceReason),
}

impl SketchReceiver {
    /// `estimated_units` is the expected number of differing units, computed from the tree summaries that
    /// started the session.
    pub(super) fn new(field: SketchField, cells_max: usize, estimated_units: u64) -> SketchReceiver {
        let decoder = SketchDecoder::new(field);
        SketchReceiver {
            field,
            cells_max,
            estimated_units,
            decoder,
            requested_end: None,
            cell_request_count: 0,
            reply: SketchReply::Undecided,
        }
    }

    /// Validates the peer's cells, subtracts them from the same cells of the local snapshot, and passes the
    /// difference to the decoder.
    fn add_cells(
        &mut self,
        snapshot: &impl SnapshotReader,
        has_more: bool,
        bytes: &Blob,
    ) -> Result<(), DiffError> {
        let error = || DiffError::InvalidCells { bytes: bytes.0.len() };
        let remote_cells = unpack_cells(self.field, &bytes.0).ok_or_else(error)?;
        let start = self.decoder.cell_count();
        let end = start + remote_cells.len();
        let end_max = self.requested_end.unwrap_or(self.cells_max);
        // Every message of a turn except the last must be full.
        let is_undersized = has_more && remote_cells.len() != cells_per_message(self.field);
        let ends_early = !has_more && self.requested_end.is_some_and(|requested_end| end != requested_end);
        if remote_cells.is_empty() || end > end_max || is_undersized || ends_early {
            return Err(error());
        }
        if matches!(self.reply, SketchReply::FallBack(_)) {
            return Ok(());
        }
        match snapshot.cells(start, end) {
            Err(SnapshotError::SketchFieldChanged) => {
                self.reply = SketchReply::FallBack(ChoiceReason::FieldMismatch)
            }
            Err(snapshot_error) => return Err(snapshot_error.into()),
            Ok(local_cells)
                if local_cells.field() == self.field
                    && (local_cells.start(), local_cells.end()) == (start, end) =>
            {
                self.decoder.push(&local_cells.subtract(&remote_cells));
            }
            Ok(_) => return Err(DiffError::SnapshotChanged),
        }
        Ok(())
    }

    /// Runs one bounded decoding step. Returns true once the reply is decided.
    fn decode_step(&mut self) -> bool {
        if !matches!(self.reply, SketchReply::Undecided) {
            return true;
        }
        self.reply = match self.decoder.step(PEELS_PER_STEP) {
            DecodeStatus::InProgress => return false,
            DecodeStatus::Decoded => SketchReply::SendUnits(self.decoder.differing_units(), 0),
            DecodeStatus::PeelLimitExceeded => SketchReply::FallBack(ChoiceReason::DecodeFailed),
            DecodeStatus::NeedsMoreCells => self.choose_more_cells_or_fallback(),
        };
        true
    }

    fn choose_more_cells_or_fallback(&mut self) -> SketchReply {
        let cells_received = self.decoder.cell_count();
        self.cell_request_count += 1;
        // The received cells refine the initial estimate, which serves as the statistical prior.
        let prior = PriorEstimate {
            unit_count: self.estimated_units as f64,
            counter_count: ESTIMATOR_COUNTERS as f64,
        };
        let unit_estimate = self.decoder.estimate_with_prior(Some(prior));
        let next_end =
            next_cell_count(unit_estimate, cells_received, self.cells_max, self.cell_request_count)
                .filter(|_| self.cell_request_count <= CELL_REQUESTS_MAX);
        match next_end {
            Some(end) => SketchReply::RequestCells(end.min(cells_received + cells_per_turn(self.field))),
            None => SketchReply::FallBack(ChoiceReason::DecodeFailed),
        }
    }
}

impl DiffSearch {
    /// Handles a message with cells from the responder.
    pub(super) fn handle_cells(
        &mut self,
        snapshot: &impl SnapshotReader,
        has_more: bool,
        cells: &Blob,
        messages_in_turn: u32,
    ) -> Result<(), DiffError> {
        let SearchMode::ReceiveSketch(receiver) = &mut self.mode else {
            return Err(DiffError::UnexpectedMessage);
        };
        receiver.add_cells(snapshot, has_more, cells)?;
        self.state = if has_more {
            TurnState::Receiving { messages_in_turn: messages_in_turn + 1 }
        } else {
            TurnState::Processing
        };
        Ok(())
    }

    /// Continues decoding after the peer's turn has ended. Returns false while work remains.
    pub(super) fn decode_step(&mut self, output: &mut StepOutput) -> bool {
        let SearchMode::ReceiveSketch(receiver) = &mut self.mode else { return true };
        let is_decided = receiver.decode_step();
        if !is_decided {
            // Peeling has used up the time for this step. Charge the step's whole read budget, so that the
            // step ends.
            output.read_count += READS_PER_STEP;
        }
        is_decided
    }

    /// Returns the initiator's next message: a request for more cells, the differing units, or a fallback to
    /// the tree.
    pub(super) fn next_sketch_reply(&mut self, messages_in_turn: u32) -> Result<DiffMessage, DiffError> {
        let SearchMode::ReceiveSketch(receiver) = &mut self.mode else { return Err(DiffError::Finished) };
        match std::mem::replace(&mut receiver.reply, SketchReply::Undecided) {
            SketchReply::Undecided => Err(DiffError::Finished),
            SketchReply::RequestCells(end) => {
                receiver.requested_end = Some(end);
                self.state = TurnState::Receiving { messages_in_turn: 0 };
                Ok(DiffMessage(MessageBody::CellsRequest { end: end as u64 }))
            }
            SketchReply::SendUnits(units, unit_index) => {
                let mut bytes = Vec::new();
                let next_index =
                    encode_units(&units, unit_index, MESSAGE_BYTES_MAX - HEADER_BYTES, &mut bytes);
                let has_more = next_index < units.len();
                if has_more {
                    receiver.reply = SketchReply::SendUnits(units, next_index);
                    self.state = TurnState::Sending { messages_in_turn: messages_in_turn + 1 };
                } else {
                    let field = receiver.field;
                    self.report_units(field, units);
                    self.state = TurnState::Finishing;
                }
                Ok(DiffMessage(MessageBody::Units { has_more, units: Blob(bytes) }))
            }
            SketchReply::FallBack(reason) => {
                self.fall_back_to_tree(reason);
                self.state = TurnState::Receiving { messages_in_turn: 0 };
                Ok(DiffMessage(MessageBody::TreeFallback))
            }
        }
    }
}

/// The state of the responder, the side that sends cells until it receives the differing units.
#[derive(Debug)]
pub(super) struct SketchSender {
    field: SketchField,
    /// The maximum number of cells to send. Both sides' sketches have at least this many.
    cells_max: usize,
    cells_sent: usize,
    /// The cell index at which the current turn ends.
    turn_end: usize,
    cell_request_count: u32,
    units_received: usize,
    /// The smallest valid value of the next unit, since units must ascend.
    next_unit_min: u64,
}

impl SketchSender {
    pub(super) fn new(field: SketchField, cells_max: usize, initial_cells: usize) -> SketchSender {
        let turn_end = initial_cells.min(cells_max).min(cells_per_turn(field));
        SketchSender {
            field,
            cells_max,
            cells_sent: 0,
            turn_end,
            cell_request_count: 0,
            units_received: 0,
            next_unit_min: 0,
        }
    }

    /// Validates a request for the cells up to `end`, and makes that index the end of the next turn.
    fn handle_cells_request(&mut self, end: u64) -> Result<(), DiffError> {
        self.cell_request_count += 1;
        let end_max = self.cells_max.min(self.cells_sent + cells_per_turn(self.field)) as u64;
        if end <= self.cells_sent as u64 || end > end_max || self.cell_request_count > CELL_REQUESTS_MAX {
            return Err(DiffError::InvalidCellsRequest { end });
        }
        self.turn_end = end as usize;
        Ok(())
    }

    /// Decodes and validates one message of differing units.
    fn handle_units(&mut self, bytes: &Blob, has_more: bool) -> Result<Vec<u32>, DiffError> {
        let error = DiffError::InvalidUnits { bytes: bytes.0.len() };
        let units = decode_units(&bytes.0, self.next_unit_min, self.field.prime()).ok_or(error.clone())?;
        self.units_received += units.len();
        // Every message of a turn except the last must be at least half full. The number of units is limited
        // too: decoding yields about one unit per cell at most, so the peer cannot find many more units than
        // it has received cells.
        let is_undersized = has_more && bytes.0.len() < MESSAGE_BYTES_MAX / 2;
        if self.units_received > self.cells_sent + EXCESS_UNITS_MAX || is_undersized {
            return Err(error);
        }
        self.next_unit_min = units.last().map_or(self.next_unit_min, |last| u64::from(*last) + 1);
        Ok(units)
    }
}

fn cells_per_message(field: SketchField) -> usize {
    (MESSAGE_BYTES_MAX - HEADER_BYTES) / field.cell_bytes()
}

fn cells_per_turn(field: SketchField) -> usize {
    cells_per_message(field) * MESSAGES_PER_TURN_MAX as usize
}

impl DiffSearch {
    /// Returns the next message of cells. Falls back to the tree method if the store has grown and its sketch
    /// now uses another prime field.
    pub(super) fn next_cells_message(
        &mut self,
        snapshot: &impl SnapshotReader,
        messages_in_turn: u32,
    ) -> Result<DiffMessage, DiffError> {
        let SearchMode::SendSketch(sender) = &mut self.mode else { return Err(DiffError::Finished) };
        let end = sender.turn_end.min(sender.cells_sent + cells_per_message(sender.field));
        let cells = match snapshot.cells(sender.cells_sent, end) {
            Err(SnapshotError::SketchFieldChanged) => {
                self.fall_back_to_tree(ChoiceReason::FieldMismatch);
                return self.next_message(snapshot, 0);
            }
            cells => cells?,
        };
        if cells.field() != sender.field || (cells.start(), cells.end()) != (sender.cells_sent, end) {
            return Err(DiffError::SnapshotChanged);
        }
        let mut bytes = Vec::new();
        pack_cells(sender.field, cells.as_slice(), &mut bytes);
        sender.cells_sent = end;
        let has_more = end < sender.turn_end;
        self.state = if has_more {
            TurnState::Sending { messages_in_turn: messages_in_turn + 1 }
        } else {
            TurnState::Receiving { messages_in_turn: 0 }
        };
        Ok(DiffMessage(MessageBody::Cells { has_more, cells: Blob(bytes) }))
    }

    /// Handles the initiator's reply to a turn of cells.
    pub(super) fn handle_sketch_reply(&mut self, body: MessageBody) -> Result<(), DiffError> {
        let SearchMode::SendSketch(sender) = &mut self.mode else { return Err(DiffError::UnexpectedMessage) };
        self.state = match body {
            // Once the initiator has started to send units, it can no longer request cells or fall back to
            // the tree.
            MessageBody::CellsRequest { end } if sender.units_received == 0 => {
                sender.handle_cells_request(end)?;
                TurnState::Processing
            }
            MessageBody::Units { has_more, units } => {
                let units = sender.handle_units(&units, has_more)?;
                let field = sender.field;
                self.report_units(field, units);
                // `messages_in_turn` can stay 0, because `handle_units` already bounds the number of these
                // messages.
                if has_more { TurnState::Receiving { messages_in_turn: 0 } } else { TurnState::Finishing }
            }
            MessageBody::TreeFallback if sender.units_received == 0 => {
                self.fall_back_to_tree(ChoiceReason::DecodeFailed);
                TurnState::Processing
            }
            _ => return Err(DiffError::UnexpectedMessage),
        };
        Ok(())
    }

    /// Schedules a scan of the units, or saves them for the caller.
    fn report_units(&mut self, field: SketchField, units: Vec<u32>) {
        if self.defers_unit_scan {
            self.differing_units
                .get_or_insert(DifferingUnits { field, units: Vec::new() })
                .units
                .extend(units);
        } else {
            self.jobs.push_back(ScanJob::ScanUnits(ScanUnitsJob::new(DifferingUnits { field, units })));
        }
    }

    /// Restarts the search with the tree method.
    pub(super) fn fall_back_to_tree(&mut self, reason: ChoiceReason) {
        self.mode = SearchMode::TreeWalk;
        if let Some(choice) = &mut self.method_choice {
            (choice.method, choice.reason) = (DiffMethod::Tree, reason);
        }
    }
}

/// The maximum length of a varint-encoded *gap*, which is the number of units between two differing units.
const GAP_BYTES_MAX: usize = 5;

/// Encodes ascending units, starting at `unit_index`, until `byte_budget` is nearly used up. Each unit is
/// written as a varint of the gap between it and the previous unit. Returns the index of the first unit that
/// was not written.
fn encode_units(units: &[u32], unit_index: usize, byte_budget: usize, bytes: &mut Vec<u8>) -> usize {
    let mut min_unit =
        unit_index.checked_sub(1).and_then(|previous| units.get(previous)).map_or(0, |unit| unit + 1);
    let mut next_index = unit_index;
    for unit in units.iter().skip(unit_index) {
        if bytes.len() + GAP_BYTES_MAX > byte_budget {
            break;
        }
        let mut gap = unit.wrapping_sub(min_unit);
        while gap >= 0x80 {
            bytes.push(gap as u8 | 0x80);
            gap >>= 7;
        }
        bytes.push(gap as u8);
        min_unit = unit + 1;
        next_index += 1;
    }
    next_index
}

/// Decodes the output of [`encode_units`]. `min_unit` is the smallest possible first unit. Returns `None` if
/// a unit is `unit_limit` or greater, or if the input is truncated.
fn decode_units(bytes: &[u8], mut min_unit: u64, unit_limit: u64) -> Option<Vec<u32>> {
    let mut units = Vec::with_capacity(bytes.len() / 2);
    let (mut gap, mut shift) = (0_u64, 0_u32);
    for byte in bytes {
        gap |= u64::from(byte & 0x7F) << shift;
        shift += 7;
        if byte & 0x80 == 0 {
            let unit = min_unit.checked_add(gap).filter(|unit| *unit < unit_limit)?;
            units.push(unit as u32);
            (min_unit, gap, shift) = (unit + 1, 0, 0);
        } else if shift > 7 * (GAP_BYTES_MAX as u32 - 1) {
            return None;
        }
    }
    (shift == 0).then_some(units)
}

/// The units in which two snapshots differ, in ascending order.
#[derive(Debug)]
pub struct DifferingUnits {
    field: SketchField,
    units: Vec<u32>,
}

impl DifferingUnits {
    /// Returns the inclusive token ranges of the units, without any tokens below `first_token`.
    pub fn spans_from(&self, first_token: u64) -> impl ExactSizeIterator<Item = (u64, u64)> {
        let start = self.units.partition_point(|unit| unit_token_range(*unit, self.field).1 < first_token);
        self.units.iter().skip(start).map(move |unit| {
            let (first, last) = unit_token_range(*unit, self.field);
            (first.max(first_token), last)
        })
    }
}

/// Reports all local entries in the given units.
#[derive(Debug)]
pub(super) struct ScanUnitsJob {
    differing: DifferingUnits,
    unit_index: usize,
    reader: PageReader,
}

impl ScanUnitsJob {
    fn new(differing: DifferingUnits) -> ScanUnitsJob {
        ScanUnitsJob { differing, unit_index: 0, reader: PageReader::default() }
    }

    /// Reads one page (a bounded batch) of entries. Returns true if the job is finished.
    pub(super) fn step(
        &mut self,
        snapshot: &impl SnapshotReader,
        output: &mut StepOutput,
    ) -> Result<bool, DiffError> {
        let DifferingUnits { field, units } = &self.differing;
        let spans = units.iter().skip(self.unit_index).map(|unit| {
            let (first, last) = unit_token_range(*unit, *field);
            TokenSpan { first, last }
        });
        // Most units contain one entry. Reserving space up front avoids repeated reallocation.
        output.differing.reserve(spans.len().min(DIFFERING_ENTRIES_PER_STEP));
        let mut last_span_index = 0;
        let page = self.reader.read_page(snapshot, spans, |span_index, (token, key, digest)| {
            last_span_index = span_index;
            output.differing.push((token, key.into(), digest));
        })?;
        output.read_count += page.entry_count + page.span_count;
        self.unit_index += if page.is_complete { page.span_count } else { last_span_index };
        Ok(self.unit_index >= units.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diff::{DiffStep, DigestWidth, MethodPreference, NextAction};
    use crate::tests::support::{StaticStore, digest, token};
    use crate::{RangeDigest, TreeSummary};

    // Values for the `has_more` flag, which says whether more messages follow in the same turn.
    const MORE: bool = true;
    const LAST: bool = false;

    #[test]
    fn units_round_trip_in_chunks() {
        let prime = SketchField::Large.prime();
        let units = [0, 1, 127, 128, 300, 1 << 20, (prime - 2) as u32, (prime - 1) as u32];
        for byte_budget in 5..40 {
            let (mut unit_index, mut decoded, mut min_unit) = (0, Vec::new(), 0);
            while unit_index < units.len() {
                let mut bytes = Vec::new();
                unit_index = encode_units(&units, unit_index, byte_budget, &mut bytes);
                assert!(bytes.len() <= byte_budget);
                decoded.extend(decode_units(&bytes, min_unit, prime).unwrap());
                min_unit = u64::from(*decoded.last().unwrap()) + 1;
            }
            assert_eq!(decoded, units);
        }
    }

    #[test]
    fn rejects_out_of_range_or_truncated_units() {
        assert_eq!(decode_units(&[5], 0, 5), None);
        assert_eq!(decode_units(&[5], 0, 6), Some(vec![5]));
        assert_eq!(decode_units(&[0, 0], 5, 6), None);
        assert_eq!(decode_units(&[0x80], 0, 99), None);
        assert_eq!(decode_units(&[0x80, 0x80, 0x80, 0x80, 0x80, 0], 0, 99), None);
        assert_eq!(decode_units(&[0xFF, 0xFF, 0xFF, 0xFF, 0x7F], 0, 1 << 30), None);
        assert_eq!(decode_units(&[], 7, 8), Some(Vec::new()));
    }

    /// Returns a store of 3,000 keys. It has 256 leaves and 768 cells, and each cell takes 9 bytes on the
    /// wire.
    fn local_store() -> StaticStore {
        let entry = |key_number: u64| {
            let key: Box<[u8]> = key_number.to_be_bytes().into();
            ((token(&key), key.clone()), digest(&key, 0))
        };
        StaticStore::new(&(0..3_000).map(entry).collect(), 3_000)
    }

    /// Returns the summary of a peer whose data is almost identical.
    fn remote_summary(local: &StaticStore) -> TreeSummary {
        TreeSummary { root: RangeDigest { count: 3_000, sum: 1 }, ..local.tree_summary().unwrap() }
    }

    fn started_initiator(local: &StaticStore) -> DiffSearch {
        let mut search = DiffSearch::initiator(
            &local.tree_summary().unwrap(),
            &remote_summary(local),
            DigestWidth::Truncated,
        );
        assert_eq!(search.start(local).unwrap().next, NextAction::Wait);
        search
    }

    /// Returns a responder that has sent its first cells, and the number of those cells.
    fn started_responder(local: &StaticStore) -> (DiffSearch, usize) {
        let mut search = DiffSearch::responder(
            &local.tree_summary().unwrap(),
            &remote_summary(local),
            DigestWidth::Truncated,
            MethodPreference::Sketch,
        );
        let step = search.start(local).unwrap();
        assert_eq!(step.next, NextAction::Wait);
        let Some(DiffMessage(MessageBody::Cells { has_more: false, cells })) = step.message else { panic!() };
        (search, cells.0.len() / 9)
    }

    fn deliver(
        search: &mut DiffSearch,
        local: &StaticStore,
        body: MessageBody,
    ) -> Result<Vec<DiffStep>, DiffError> {
        let mut steps = vec![search.handle_message(local, DiffMessage(body))?];
        while steps.last().unwrap().next == NextAction::Resume {
            steps.push(search.resume(local)?);
        }
        Ok(steps)
    }

    fn cells_body(has_more: bool, bytes: Vec<u8>) -> MessageBody {
        MessageBody::Cells { has_more, cells: Blob(bytes) }
    }

    fn units_body(has_more: bool, bytes: Vec<u8>) -> MessageBody {
        MessageBody::Units { has_more, units: Blob(bytes) }
    }

    fn first_sent_body(steps: &[DiffStep]) -> Option<MessageBody> {
        steps.iter().find_map(|step| step.message.clone()).map(|message| message.0)
    }

    #[test]
    fn initiator_rejects_invalid_cells() {
        let error = |bytes| DiffError::InvalidCells { bytes };
        let cases = [
            (cells_body(LAST, vec![0; 8]), error(8)),
            (cells_body(LAST, vec![]), error(0)),
            (cells_body(LAST, vec![0xFF; 9]), error(9)),
            (cells_body(LAST, vec![0; 769 * 9]), error(769 * 9)),
            (cells_body(MORE, vec![0; 18]), error(18)),
            (MessageBody::CellsRequest { end: 9 }, DiffError::UnexpectedMessage),
            (units_body(LAST, vec![]), DiffError::UnexpectedMessage),
            (MessageBody::TreeFallback, DiffError::UnexpectedMessage),
            // The encoding adds a header of 7 bytes.
            (
                cells_body(LAST, vec![0; MESSAGE_BYTES_MAX]),
                DiffError::MessageTooLong { bytes: MESSAGE_BYTES_MAX + 7 },
            ),
        ];
        for (body, error) in cases {
            let local = local_store();
            let mut search = started_initiator(&local);
            assert_eq!(deliver(&mut search, &local, body.clone()).unwrap_err(), error);
            assert_eq!(deliver(&mut search, &local, body).unwrap_err(), DiffError::Finished);
        }
    }

    #[test]
    fn responder_rejects_invalid_requests_and_units() {
        let local = local_store();
        let cells_sent = started_responder(&local).1;
        let cases = [
            (
                MessageBody::CellsRequest { end: cells_sent as u64 },
                DiffError::InvalidCellsRequest { end: cells_sent as u64 },
            ),
            (MessageBody::CellsRequest { end: 769 }, DiffError::InvalidCellsRequest { end: 769 }),
            (MessageBody::CellsRequest { end: u64::MAX }, DiffError::InvalidCellsRequest { end: u64::MAX }),
            (cells_body(LAST, vec![0; 9]), DiffError::UnexpectedMessage),
            (MessageBody::Mismatches { mismatches: Blob(vec![]) }, DiffError::UnexpectedMessage),
            (units_body(MORE, vec![1; 10]), DiffError::InvalidUnits { bytes: 10 }),
            (units_body(LAST, vec![0x80]), DiffError::InvalidUnits { bytes: 1 }),
            (units_body(LAST, vec![0xFF, 0xFF, 0xFF, 0x7F]), DiffError::InvalidUnits { bytes: 4 }),
            (units_body(LAST, vec![0; cells_sent + 65]), DiffError::InvalidUnits { bytes: cells_sent + 65 }),
        ];
        for (body, error) in cases {
            let mut search = started_responder(&local).0;
            assert_eq!(deliver(&mut search, &local, body.clone()).unwrap_err(), error, "{body:?}");
            assert_eq!(deliver(&mut search, &local, body).unwrap_err(), DiffError::Finished);
        }
    }

    #[test]
    fn responder_aborts_after_too_many_cell_requests() {
        let local = local_store();
        let (mut search, cells_sent) = started_responder(&local);
        for request_number in 1..=u64::from(CELL_REQUESTS_MAX) {
            let steps = deliver(
                &mut search,
                &local,
                MessageBody::CellsRequest { end: cells_sent as u64 + request_number },
            )
            .unwrap();
            assert!(
                matches!(first_sent_body(&steps), Some(MessageBody::Cells { cells, .. }) if cells.0.len() == 9)
            );
        }
        let end = cells_sent as u64 + u64::from(CELL_REQUESTS_MAX) + 1;
        assert_eq!(
            deliver(&mut search, &local, MessageBody::CellsRequest { end }).unwrap_err(),
            DiffError::InvalidCellsRequest { end }
        );
    }

    #[test]
    fn rejects_fewer_cells_than_requested() {
        let local = local_store();
        let mut search = started_initiator(&local);
        let steps = deliver(&mut search, &local, cells_body(LAST, vec![3; 90])).unwrap();
        let Some(MessageBody::CellsRequest { end }) = first_sent_body(&steps) else { panic!("{steps:?}") };
        assert!((11..=768).contains(&end));
        // The first message had 10 cells of 9 bytes. Send one cell fewer than the rest of the request.
        let bytes = 9 * (end as usize - 10) - 9;
        assert_eq!(
            deliver(&mut search, &local, cells_body(LAST, vec![3; bytes])).unwrap_err(),
            DiffError::InvalidCells { bytes }
        );
    }

    /// Given garbage cells, the initiator keeps requesting more. It falls back to the tree once it has
    /// received all cells, or once it estimates more differences than the cells can decode.
    #[test]
    fn initiator_falls_back_to_tree_if_cells_do_not_decode() {
        let local = local_store();
        for byte in [1, 0x5A, 0xEE] {
            let mut search = started_initiator(&local);
            let mut cells_received = 4;
            let mut steps = deliver(&mut search, &local, cells_body(LAST, vec![byte; 36])).unwrap();
            let mut request_count = 0;
            while let Some(MessageBody::CellsRequest { end }) = first_sent_body(&steps) {
                request_count += 1;
                let byte_count = (end as usize - cells_received) * 9;
                cells_received = end as usize;
                steps = deliver(&mut search, &local, cells_body(LAST, vec![byte; byte_count])).unwrap();
            }
            assert_eq!(first_sent_body(&steps), Some(MessageBody::TreeFallback));
            assert!(request_count < CELL_REQUESTS_MAX && cells_received <= 768);
            let choice = search.method_choice().unwrap();
            assert_eq!((choice.method, choice.reason), (DiffMethod::Tree, ChoiceReason::DecodeFailed));
            assert!(steps.iter().all(|step| step.differing.is_empty()));
            // After the fallback, the initiator accepts the digests of the tree method.
            let digests = MessageBody::Digests {
                depth: crate::diff::message::Depth::new(8, LAST),
                mismatches: Blob(Vec::new()),
                digests: Blob(vec![0; 3 * 256]),
            };
            let steps = deliver(&mut search, &local, digests).unwrap();
            assert!(matches!(first_sent_body(&steps), Some(MessageBody::Fingerprints { .. })));
        }
    }

    #[test]
    fn responder_falls_back_to_tree_on_request() {
        let local = local_store();
        let (mut search, _) = started_responder(&local);
        let steps = deliver(&mut search, &local, MessageBody::TreeFallback).unwrap();
        assert!(matches!(first_sent_body(&steps), Some(MessageBody::Digests { .. })));
        assert_eq!(search.method_choice().unwrap().reason, ChoiceReason::DecodeFailed);
        assert_eq!(
            deliver(&mut search, &local, MessageBody::TreeFallback).unwrap_err(),
            DiffError::UnexpectedMessage
        );
    }

    /// Even for forged units, the responder reports only its own entries, in order and without duplicates.
    #[test]
    fn responder_reports_each_entry_at_most_once_for_forged_units() {
        let local = local_store();
        let (mut search, cells_sent) = started_responder(&local);
        let bytes = std::iter::repeat_n([0xFF, 0xFF, 0x03], cells_sent + 60).flatten().collect();
        let steps = deliver(&mut search, &local, units_body(LAST, bytes)).unwrap();
        assert_eq!(steps.last().unwrap().next, NextAction::Done);
        let differing: Vec<_> = steps.into_iter().flat_map(|step| step.differing).collect();
        assert!(differing.iter().all(|entry| local.entries.contains(entry)));
        assert!(differing.windows(2).all(|pair| pair[0] < pair[1]));
    }
}

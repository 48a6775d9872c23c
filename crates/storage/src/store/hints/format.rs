//! The encoding of the file `hints`. All numbers are big-endian.
//!
//! ```text
//! file       hint... [trailer]
//! hint       CRC-32 of the rest (4) | length of the engine key (2) | length of the record (2) | engine key | record
//! trailer    position... | start of the log in ms (8) | size of the hints (8) | seal (32) | size of the hints (8)
//! position   node ID (8) | offset (8) | first token (8)
//! ```
//!
//! Only a clean stop writes the trailer. The checksums are seeded with the start of the log, so that the hints of an
//! earlier log do not pass.

use std::collections::BTreeMap;
use std::slice;

use model::NodeId;

use super::log::{HintLog, Position};
use crate::engine::cache_files::{CacheFile, CacheFiles};
use crate::store::record;
use crate::store::seal::Sealer;

const FORMAT: &[u8; 8] = b"MGVHINT1";
const CHECKSUM_BYTES: usize = 4;
const NUMBER_BYTES: usize = 8;
/// This is enough for the positions of 40,000 peers.
const TRAILER_BYTES_MAX: u64 = 1 << 20;

/// A hint whose checksum has not been checked.
pub(super) struct EncodedHint<'a> {
    bytes: &'a [u8],
    pub token: u64,
    pub key: &'a [u8],
    pub record: &'a [u8],
}

impl<'a> EncodedHint<'a> {
    /// Splits the first hint off `input`. Returns `None`, and leaves `input` unchanged, if it is incomplete.
    pub fn split_off(input: &mut &'a [u8]) -> Option<Self> {
        let (_checksum, rest) = input.split_at_checked(CHECKSUM_BYTES)?;
        let (key_len, rest) = rest.split_first_chunk()?;
        let (record_len, rest) = rest.split_first_chunk()?;
        let (engine_key, rest) = rest.split_at_checked(u16::from_be_bytes(*key_len).into())?;
        let (record, rest) = rest.split_at_checked(u16::from_be_bytes(*record_len).into())?;
        let (token, key) = record::split_engine_key(engine_key)?;
        let bytes = input.split_off(..input.len() - rest.len())?;
        Some(Self { bytes, token, key, record })
    }

    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_intact(&self, seed: u64) -> bool {
        self.bytes.split_first_chunk().is_some_and(|(stored, rest)| *stored == checksum(rest, seed))
    }
}

/// Appends a hint. The engine key and the record must each be shorter than 64 KiB.
pub(super) fn encode_hint(engine_key: &[u8], record: &[u8], seed: u64, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; CHECKSUM_BYTES]);
    out.extend_from_slice(&(engine_key.len() as u16).to_be_bytes());
    out.extend_from_slice(&(record.len() as u16).to_be_bytes());
    out.extend_from_slice(engine_key);
    out.extend_from_slice(record);
    if let Some((stored, rest)) = out.split_at_mut(start).1.split_first_chunk_mut() {
        *stored = checksum(rest, seed);
    }
}

fn checksum(bytes: &[u8], seed: u64) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed as u32);
    hasher.update(bytes);
    hasher.finalize().to_be_bytes()
}

pub(super) fn encode_trailer(log: &HintLog, sealer: Sealer<'_>) -> Vec<u8> {
    let positions =
        log.positions.iter().flat_map(|(peer, position)| [peer.0, position.offset, position.first_token]);
    let mut trailer: Vec<u8> =
        positions.chain([log.started_ms, log.size()]).flat_map(u64::to_be_bytes).collect();
    sealer.seal(FORMAT, &mut trailer);
    trailer.extend_from_slice(&log.size().to_be_bytes());
    trailer
}

/// Returns the state in the file's trailer, if it has one with a matching seal.
pub(super) fn read_saved_log(files: &dyn CacheFiles, sealer: Sealer<'_>) -> Option<HintLog> {
    let file_size = files.size(CacheFile::Hints).ok()?;
    let trailer_end = file_size.checked_sub(NUMBER_BYTES as u64)?;
    let last_number = files.read(CacheFile::Hints, slice::from_ref(&(trailer_end..file_size))).ok()?;
    let log_size = u64::from_be_bytes(last_number.try_into().ok()?);
    if trailer_end.checked_sub(log_size)? > TRAILER_BYTES_MAX {
        return None;
    }
    let sealed = files.read(CacheFile::Hints, slice::from_ref(&(log_size..trailer_end))).ok()?;
    let (numbers, _) = sealer.unseal(FORMAT, &sealed)?.as_chunks::<NUMBER_BYTES>();
    let numbers: Vec<u64> = numbers.iter().copied().map(u64::from_be_bytes).collect();
    let (positions, [started_ms, sealed_size]) = numbers.split_last_chunk()?;
    let positions: BTreeMap<NodeId, Position> = (positions.as_chunks().0.iter())
        .map(|&[peer, offset, first_token]| (NodeId(peer), Position { offset, first_token }))
        .collect();
    (*sealed_size == log_size).then(|| HintLog::restored(*started_ms, positions, log_size))
}

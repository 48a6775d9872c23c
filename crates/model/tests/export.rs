//! Tests that an export round-trips at any chunk size, and that truncation and corruption are detected at any
//! offset.

use bytes::Bytes;
use model::{
    ClusterId, Context, Dot, Entry, Expiry, ExportEntry, ExportFormatError, ExportHeader, ExportItem,
    ExportReader, ExportTrailer, ExportWriter, Hlc, Key, Sibling, WriterId,
};
use proptest::prelude::*;

fn export_entry(number: u64, values: &[Vec<u8>]) -> ExportEntry {
    let mut entry = Entry::default();
    for (index, value) in values.iter().enumerate() {
        let dot = Dot { hlc: Hlc::new(1 + number, index as u16), writer: WriterId(number) };
        let content_type = (index % 2 == 0).then(|| "text/plain".to_owned());
        let expiry = if index % 3 == 0 { Expiry::NEVER } else { Expiry::at(Hlc::new(9_999, 0)) };
        let sibling = Sibling::new(dot, Bytes::from(value.clone()), content_type, expiry);
        entry.write(&Context::default(), dot, Some(sibling));
    }
    ExportEntry { key: Key::new(format!("key/{number}")).unwrap(), entry, hash: [number as u8; 16] }
}

fn write_export(export_entries: &[ExportEntry], range_count: usize) -> (Vec<u8>, Vec<ExportItem>) {
    let header = ExportHeader { cluster: ClusterId([7; 16]), started_ms: 5, prefix: b"key/".to_vec() };
    let mut bytes = Vec::new();
    let mut writer = ExportWriter::start(&header, &mut bytes);
    export_entries.iter().for_each(|item| writer.write_entry(&item.key, &item.entry, &item.hash, &mut bytes));
    let range_hashes = vec![[3; 16]; range_count];
    writer.finish(&[9; 16], &range_hashes, &mut bytes);
    let trailer = ExportTrailer { entry_count: export_entries.len() as u64, hash: [9; 16], range_hashes };
    let entry_items = export_entries.iter().cloned().map(ExportItem::Entry);
    let items =
        std::iter::once(ExportItem::Header(header)).chain(entry_items).chain([ExportItem::Trailer(trailer)]);
    (bytes, items.collect())
}

/// Feeds `bytes` to a reader in chunks of `chunk_len`, and returns the items read and the final result.
fn read_export(bytes: &[u8], chunk_len: usize) -> (Vec<ExportItem>, Result<(), ExportFormatError>) {
    let (mut reader, mut items) = (ExportReader::default(), Vec::new());
    for chunk in bytes.chunks(chunk_len) {
        reader.feed(chunk);
        loop {
            match reader.read() {
                Ok(Some(item)) => items.push(item),
                Ok(None) => break,
                Err(error) => return (items, Err(error)),
            }
        }
    }
    let result = reader.finish();
    (items, result)
}

fn any_entries() -> impl Strategy<Value = Vec<ExportEntry>> {
    let values = proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..80), 1..4);
    proptest::collection::vec(values, 0..6).prop_map(|value_lists| {
        value_lists.iter().enumerate().map(|(index, values)| export_entry(index as u64, values)).collect()
    })
}

proptest! {
    #[test]
    fn round_trips_at_any_chunk_size(entries in any_entries(), chunk_len in 1_usize..200) {
        let (bytes, items) = write_export(&entries, 256);
        prop_assert_eq!(read_export(&bytes, chunk_len), (items, Ok(())));
    }

    /// The reader returns only items that precede the corruption, and reports an offset at or before it.
    #[test]
    fn detects_any_single_bit_flip(entries in any_entries(), position in any::<prop::sample::Index>(), bit in 0_u32..8) {
        let (mut bytes, items) = write_export(&entries, 0);
        let offset = position.index(bytes.len());
        bytes[offset] ^= 1_u8 << bit;
        let (items_read, result) = read_export(&bytes, 50);
        let error = result.unwrap_err();
        prop_assert!(items.starts_with(&items_read) && items_read.len() < items.len());
        prop_assert!(error.offset <= offset as u64, "{error} of {offset}");
    }

    #[test]
    fn finds_first_intact_frame_after_damage(
        entries in any_entries(),
        ends in any::<[prop::sample::Index; 2]>(),
        fill in prop::sample::select(vec![0_u8, 1, 255]),
        chunk_len in 1_usize..200,
    ) {
        let (intact, _) = write_export(&entries, 0);
        let (mut reader, mut frame_offsets) = (ExportReader::default(), Vec::new());
        reader.feed(&intact);
        while reader.read().unwrap().is_some() {
            frame_offsets.push(reader.offset() as usize);
        }
        let [first, last] = ends.map(|end| frame_offsets[0] + end.index(intact.len() - frame_offsets[0]));
        let mut bytes = intact.clone();
        bytes[first.min(last)..=first.max(last)].fill(fill);
        let Err(error) = read_export(&bytes, chunk_len).1 else { return Ok(()) };
        let expected = frame_offsets.windows(2).map(|ends| ends[0]..ends[1])
            .find(|frame| frame.start as u64 > error.offset && bytes[frame.clone()] == intact[frame.clone()]);
        reader = ExportReader::default();
        reader.feed(&bytes[..error.offset as usize]);
        while reader.read().unwrap().is_some() {}
        let found = bytes[error.offset as usize..].chunks(chunk_len).find_map(|chunk| {
            reader.feed(chunk);
            Some(reader.skip_damage()?.0)
        });
        prop_assert_eq!(found, expected.map(|frame| frame.start as u64));
    }

    #[test]
    fn detects_truncation_at_any_offset(entries in any_entries(), position in any::<prop::sample::Index>()) {
        let (bytes, items) = write_export(&entries, 0);
        let (items_read, result) = read_export(&bytes[..position.index(bytes.len())], 64);
        prop_assert!(items.starts_with(&items_read) && items_read.len() < items.len());
        prop_assert_eq!(result.unwrap_err().reason, "it is cut short");
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let with_magic = [&b"MGVEXPT1"[..], &bytes].concat();
        prop_assert!(read_export(&bytes, 7).1.is_err() && read_export(&with_magic, 7).1.is_err());
    }
}

#[test]
fn rejects_missing_frames_and_trailing_bytes() {
    let entries: Vec<_> = (0..3).map(|number| export_entry(number, &[vec![1; 20]])).collect();
    let (bytes, items) = write_export(&entries, 0);
    let (shorter_export, _) = write_export(&entries[1..], 0);
    // The first frame follows the header, whose key prefix is four bytes long.
    let (header_len, frame_len) = (8 + 16 + 8 + 2 + 4 + 16, bytes.len() - shorter_export.len());
    let without_first_frame = [&bytes[..header_len], &bytes[header_len + frame_len..]].concat();
    assert!(read_export(&without_first_frame, 64).1.is_err());
    let (items_read, result) = read_export(&[&bytes[..], b"x"].concat(), 64);
    assert_eq!((items_read, result.unwrap_err().reason), (items, "data follows the trailer"));
}

#[test]
fn resumes_after_corrupt_entry() {
    let entries: Vec<_> = (0..3).map(|number| export_entry(number, &[vec![1; 20]])).collect();
    let (mut bytes, items) = write_export(&entries, 0);
    let (one_entry_export, _) = write_export(&entries[..1], 0);
    // This offset is inside the second entry. The one-entry export consists of the header, the first entry
    // and a 49-byte trailer.
    let offset = one_entry_export.len() - 49 + 60;
    bytes[offset] ^= 1;
    let mut reader = ExportReader::default();
    reader.feed(&bytes);
    assert_eq!(reader.read().unwrap().as_ref(), Some(&items[0]));
    assert_eq!(reader.read().unwrap().as_ref(), Some(&items[1]));
    let error = reader.read().unwrap_err();
    assert_eq!(error.offset, one_entry_export.len() as u64 - 49);
    let next_offset = reader.skip_damage().unwrap().0;
    reader.resume_at(next_offset);
    reader.feed(&bytes[next_offset as usize..]);
    assert_eq!(reader.read().unwrap().as_ref(), Some(&items[3]));
    assert_eq!(reader.read().unwrap().as_ref(), Some(&items[4]));
    reader.finish().unwrap();
}

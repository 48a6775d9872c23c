//! Reads arbitrary bytes as a history file. This code is shared by the fuzz target `history_file` and by regular tests.

use history::record::{Body, MAGIC, push_frame, read_segment};

/// Reads `data` as a segment, and as one record with a valid checksum. Asserts that every record survives an encoding
/// round trip, and returns their number.
pub fn fuzz_file(data: &[u8]) -> usize {
    let (mut framed, mut count) = (MAGIC.to_vec(), 0);
    push_frame(&mut framed, |out| out.extend_from_slice(data));
    for segment in [data, &framed] {
        read_segment(segment, |item| {
            let Some((_, record)) = item else { return };
            let mut encoded = MAGIC.to_vec();
            record.encode_into(&mut encoded);
            read_segment(&encoded[..], |item| assert_eq!(item, Some((MAGIC.len() as u64, record))));
            if let Body::Page(page) = record.body {
                assert!(
                    page.entries().map(|(key, entry)| 8 + key.len() + entry.len()).sum::<usize>()
                        <= page.entries.len()
                );
            }
            count += 1;
        });
    }
    count
}

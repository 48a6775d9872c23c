//! Reads arbitrary bytes as a segment of the commit log. This code is shared by the fuzz target `commit_log` and by
//! regular tests.

use storage::read_segment;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const START: u64 = 1 << 62;

/// Appends a frame with a valid checksum.
fn push_frame(file: &mut Vec<u8>, writes: &[u8]) {
    let position = START + file.len() as u64;
    let checked = [&(writes.len() as u32).to_be_bytes()[..], &[0], writes].concat();
    file.extend([position, xxh3_64_with_seed(&checked, position)].map(u64::to_be_bytes).concat());
    file.extend(checked);
}

/// Reads `data` as a file, and as the writes of one frame. Asserts that unreadable bytes count as damage once a frame
/// follows them. Returns the number of writes that were read.
pub fn fuzz_segment(data: &[u8]) -> usize {
    let (mut framed, mut write_count) = (Vec::new(), 0);
    push_frame(&mut framed, data);
    for mut file in [data.to_vec(), framed] {
        let (contents, len) = (read_segment(&file, START), file.len());
        assert!(contents.end <= len);
        write_count += contents.frames.iter().map(|batch| batch.writes().len()).sum::<usize>();
        push_frame(&mut file, &[]);
        let extended = read_segment(&file, START);
        if !extended.is_finished && contents.end < len {
            assert!(extended.damaged_at.is_some());
        }
    }
    write_count
}

//! Tests the readers of archives and records.

use std::cell::Cell;
use std::fs;
use std::path::Path;

use bundle::archive::{Archive, File, Files, PARTS_MAX};
use bundle::record::{EVERYONE, FORMAT, Record, Revision, RevisionId, position};
use bundle::signature::SigningKey;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_support::fuzz::bundle::{forge_archive, fuzz_archive, fuzz_record, raw_tar};
use test_support::golden::GoldenFile;

fn files() -> Files {
    let file = |text: &str, is_executable| File { bytes: text.into(), is_executable };
    [("a b.conf".into(), file("", false)), (format!("bin/{}", "é".repeat(100)), file("true\n", true))].into()
}

fn key(seed: u8) -> SigningKey {
    SigningKey::parse(&SigningKey::encode([seed; 32])).unwrap()
}

pub fn record() -> Record {
    let id = RevisionId { time_ms: 1_700_000_000_000, random: 7, is_revert: true };
    Record {
        format: FORMAT,
        bundle: "web".into(),
        revision: Revision { id, content: Archive::pack(&files()).unwrap().content },
        threshold: 5,
        bake_ms: 60_000,
        author: "ci".into(),
        message: "two\nlines".into(),
        withdraws: None,
        fixes: None,
        is_signed: true,
    }
}

#[test]
fn formats_are_frozen() {
    let (mut golden, record) =
        (GoldenFile::parse(include_str!("../../../tests/frozen/bundles.txt")), record());
    golden.check_encoding("position", &position("web", "shop-1").to_be_bytes());
    golden.check_encoding("field", record.field().as_bytes());
    golden.check_encoding(
        "keys",
        format!("{} {}", SigningKey::encode([1; 32]), key(1).public_key()).as_bytes(),
    );
    golden.check_round_trip("Record", &record, record.encode(Some(&key(1))).as_bytes(), |bytes| {
        Record::decode("web", record.field().as_bytes(), bytes, &[key(1).public_key()])
    });
    let revert =
        Record { withdraws: Some(record.revision.content), fixes: Some(record.revision.id), ..record };
    golden.check_encoding("withdrawal", revert.encode(None).as_bytes());
    golden.finish();
}

#[test]
fn archive_keeps_long_paths_empty_files_and_modes() {
    assert_eq!(Archive::pack(&files()).unwrap().verify().unwrap().to_files().unwrap(), files());
}

#[test]
fn only_files_that_do_not_fit_otherwise_get_the_strong_compression() {
    // The fast level misses many of these short, distant repetitions.
    let mut random = StdRng::seed_from_u64(1);
    let mut bytes = vec![0; 24];
    while bytes.len() < 16 << 20 {
        bytes.extend_from_slice(&random.random::<u64>().to_le_bytes());
        let end = random.random_range(bytes.len().saturating_sub(1_900_000).max(24)..bytes.len());
        bytes.extend_from_within(end - 24..end);
    }
    for (bytes, expected_passes) in [(&bytes[..1 << 20], 1), (&bytes[..], 2)] {
        let passes = Cell::new(0);
        let archive = Archive::build(|packer| {
            passes.update(|count| count + 1);
            packer.add("data", false, bytes.len() as u64, bytes)
        })
        .unwrap();
        assert_eq!(passes.get(), expected_passes);
        assert!(archive.content.parts <= PARTS_MAX && archive.verify().is_ok());
    }
}

#[test]
fn invalid_archive_is_rejected_despite_a_matching_hash() {
    let reject = |entries: &[(&str, u8, usize)], expected: &str| {
        let error = forge_archive(&raw_tar(entries)).verify().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    assert!(forge_archive(&raw_tar(&[("a/b", b'0', 1)])).verify().is_ok());
    for path in ["/a", "../a", "a/../../b", "a//b", "./a", "a/", "..data", ""] {
        reject(&[(path, b'0', 1)], "not a plain relative path");
    }
    b"123456xgKS".iter().for_each(|kind| reject(&[("a", *kind, 0)], "not a regular file"));
    reject(&[("a", b'L', 600), ("a", b'0', 0)], "not a regular file");
    reject(&[("a\nb", b'0', 1)], "control character");
    reject(&[("a", b'0', 1), ("a", b'0', 1)], "repeated");
    reject(&[("a", b'0', 1), ("a.b", b'0', 1), ("a/b", b'0', 1)], "below a file");
    reject(&[("a", b'0', 600_000), ("b", b'0', 600_000)], "larger than its published size");
    reject(&[], "no files");
    let names: Vec<String> = (0..10_001).map(|number| format!("{number:05}")).collect();
    reject(&names.iter().map(|name| (name.as_str(), b'0', 0)).collect::<Vec<_>>(), "10,000 files");
}

#[test]
fn damaged_archive_never_yields_other_files() {
    let archive = Archive::pack(&files()).unwrap();
    for offset in 0..archive.bytes.len() {
        let mut flipped = archive.bytes.clone();
        flipped[offset] ^= 4;
        for bytes in [flipped, archive.bytes[..offset].to_vec()] {
            let verified = Archive { bytes, ..archive }.verify();
            assert!(verified.iter().all(|verified| verified.to_files().unwrap() == files()), "{offset}");
        }
    }
}

#[test]
fn signature_binds_the_bundle_the_id_and_the_stage() {
    let (record, trusted) = (record(), [key(2).public_key(), key(1).public_key()]);
    let accepts = |record: &Record, value: &str| {
        Record::decode(&record.bundle, record.field().as_bytes(), value.as_bytes(), &trusted).is_ok()
    };
    let signed = record.encode(Some(&key(1)));
    assert!(accepts(&record, &signed));
    assert!(!accepts(&record, &record.encode(None)) && !accepts(&record, &record.encode(Some(&key(3)))));
    let changes: [fn(&mut Record); 3] = [
        |record| record.bundle = "db".into(),
        |record| record.threshold = EVERYONE,
        |record| record.revision.id.time_ms += 1,
    ];
    for change in changes {
        let mut forged = record.clone();
        change(&mut forged);
        let with_old_signature = format!("{}\n{}", forged.encode(None), signed.lines().nth(1).unwrap());
        assert!(!accepts(&forged, &signed) && !accepts(&forged, &with_old_signature), "{forged:?}");
    }
}

#[test]
fn fuzz_seeds_are_accepted_if_their_name_says_so() {
    for (target, fuzz) in
        [("bundle_archive", fuzz_archive as fn(&[u8]) -> bool), ("bundle_record", fuzz_record)]
    {
        for entry in
            fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/seeds").join(target)).unwrap()
        {
            let entry = entry.unwrap();
            let is_valid = entry.file_name().to_str().unwrap().starts_with("valid");
            assert_eq!(fuzz(&fs::read(entry.path()).unwrap()), is_valid, "{entry:?}");
        }
    }
}

//! Fuzzes the readers of the archives and records of bundles.

use std::path::{Component, Path};

use bundle::archive::{Archive, Content, PARTS_MAX};
use bundle::record::Record;
use bundle::signature::SigningKey;

const UNPACKED_BYTES: u64 = 1 << 20;

/// Compresses a tar file, and gives it the hash that a hostile publisher would, however invalid its entries are.
pub fn forge_archive(tar: &[u8]) -> Archive {
    let mut hasher = blake3::Hasher::new();
    for mut entry in tar::Archive::new(tar).entries().unwrap().map_while(Result::ok) {
        let is_executable = entry.header().mode().is_ok_and(|mode| mode & 0o100 != 0);
        hasher
            .update(&entry.path_bytes())
            .update(&[0, is_executable.into()])
            .update(&entry.size().to_be_bytes());
        let _ = std::io::copy(&mut std::io::Read::take(&mut entry, UNPACKED_BYTES), &mut hasher);
    }
    let content = Content { hash: hasher.finalize(), bytes: UNPACKED_BYTES, parts: 1 };
    Archive { content, bytes: zstd::bulk::compress(tar, 1).unwrap() }
}

/// Returns a tar file whose entries have any path, type and size.
pub fn raw_tar(entries: &[(&str, u8, usize)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, kind, size) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(tar::EntryType::new(*kind));
        header.set_size(*size as u64);
        header.set_mode(0o644);
        header.set_cksum();
        builder.append(&header, vec![b'x'; *size].as_slice()).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Reads `data` as a compressed archive, and as a tar file. Returns whether the latter is accepted.
pub fn fuzz_archive(data: &[u8]) -> bool {
    // Without valid checksums, hardly any mutation of a header would reach the checks.
    let mut tar = data.to_vec();
    for block in tar.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = tar::Header::from_byte_slice(block).clone();
        header.set_cksum();
        *block = *header.as_bytes();
    }
    let archive = forge_archive(&tar);
    let _ = Archive { content: archive.content, bytes: data.to_vec() }.verify();
    let Ok(verified) = archive.verify() else { return false };
    let files = verified.to_files().unwrap();
    for path in files.keys().map(Path::new) {
        assert!(path.components().all(|component| matches!(component, Component::Normal(_))), "{path:?}");
        assert!(
            !path.ancestors().skip(1).any(|parent| files.contains_key(parent.to_str().unwrap())),
            "{path:?}"
        );
    }
    let packed = Archive::pack(&files).unwrap();
    assert!(packed.content.bytes <= UNPACKED_BYTES && packed.content.hash == verified.archive().content.hash);
    assert_eq!(packed.verify().unwrap().to_files().unwrap(), files);
    true
}

/// Reads the first line of `data` as the name of a field, and the rest as its value. Returns whether they are accepted.
pub fn fuzz_record(data: &[u8]) -> bool {
    let Some(end) = data.iter().position(|byte| *byte == b'\n') else { return false };
    let (field, value) = (&data[..end], &data[end + 1..]);
    let key = SigningKey::parse(&SigningKey::encode([9; 32])).unwrap();
    assert!(
        Record::decode("web", field, value, &[key.public_key()]).is_err(),
        "this key has signed no input"
    );
    let Ok(record) = Record::decode("web", field, value, &[]) else { return false };
    assert!(record.revision.content.parts <= PARTS_MAX && record.field().as_bytes() == field);
    let decoded = Record::decode("web", field, record.encode(None).as_bytes(), &[]);
    // A record that was written as a JSON array can outgrow the size limit when it gains its field names.
    assert!(value.len() > 3_000 || decoded == Ok(Record { is_signed: false, ..record }));
    true
}

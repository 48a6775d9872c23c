//! Golden-file tests for the encodings that are stored, hashed or returned to clients. These encodings are
//! *frozen*, meaning that they must not change. The expected bytes are in `tests/frozen`.

use test_support::golden::GoldenFile;

use crate::{
    ClientContext, ClusterId, Component, Context, ContextTokenKey, Contribution, DigestKey, Dot, Entry,
    Expiry, ExportEntry, ExportHeader, ExportItem, ExportReader, ExportTrailer, ExportWriter, Hlc, Key,
    Sibling, Ttl, WriterId, canonical, context_token, stored,
};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const DIGEST_KEY: DigestKey = DigestKey([9; 32]);

/// Returns a dot, which is the ID of one write.
fn dot(millis: u64, counter: u16, writer: u64) -> Dot {
    Dot { hlc: Hlc::new(millis, counter), writer: WriterId(writer) }
}

/// Returns a labelled example of every shape that an entry can have. The export test also uses the first
/// three labels as keys, so they are part of the recorded bytes.
fn sample_entries() -> Vec<(&'static str, Entry)> {
    let empty_context = Context::default();
    let write = |entry: &mut Entry, dot, value: &'static str, content_type: Option<&str>, expiry| {
        let sibling = Sibling::new(dot, value.into(), content_type.map(str::to_owned), expiry);
        entry.write(&Context::default(), dot, Some(sibling));
    };
    let expires = Expiry::at(Hlc::new(1_900_000_000_000, 3));
    let mut single_value = Entry::default();
    write(&mut single_value, dot(1_700_000_000_000, 0, 1), "a value", None, Expiry::NEVER);
    let mut with_content_type = Entry::default();
    write(&mut with_content_type, dot(1_700_000_000_000, 7, u64::MAX), "", Some("text/plain"), expires);
    let mut three_siblings = single_value.clone();
    write(
        &mut three_siblings,
        dot(1_700_000_000_001, 0, 2),
        "another one",
        Some("application/json"),
        expires,
    );
    write(&mut three_siblings, dot(1_700_000_000_001, 0, 3), "a third", None, Expiry::NEVER);
    let mut deleted = single_value.clone();
    deleted.write(&single_value.context().clone(), dot(1_700_000_000_002, 0, 2), None);
    let mut with_floor = three_siblings.clone();
    // The floor is a timestamp up to which the context covers all writes. Here it covers the first sibling.
    with_floor.raise_floor(Hlc::new(1_700_000_000_000, 9));
    let mut delete_of_missing_key = Entry::default();
    delete_of_missing_key.write(&empty_context, dot(1, 0, 1), None);
    vec![
        ("a value", single_value),
        ("an empty value with a type and an expiry", with_content_type),
        ("three siblings", three_siblings),
        ("three siblings with a context floor", with_floor),
        ("a tombstone", deleted),
        ("a tombstone for a missing key", delete_of_missing_key),
        ("an empty entry", Entry::default()),
        ("every kind of extended sibling", extended_entry()),
    ]
}

fn extended_entry() -> Entry {
    let at = |offset: u64| Hlc::new(1_700_000_000_000 + offset, 0);
    let contribution =
        Contribution { writer: WriterId(4), day_end: at(900), first: at(1), last: at(2), total: -3 };
    let components = [
        Component::Contribution(contribution),
        Component::ResetMarker(contribution),
        Component::CompactedTotal { cutoff: at(0), total: 1 << 70 },
        Component::Field { name: "name".into(), value: "value".into() },
        Component::Element("element".into()),
    ];
    let mut entry = Entry::default();
    for (component, counter) in components.iter().zip(0..) {
        entry.insert(Sibling::from_component(dot(at(5).millis(), counter, 1), component, Ttl::NONE));
    }
    let ttl = Ttl { updated: at(7), expiry: Expiry::at(at(800)) };
    entry.insert(Sibling::with_ttl(
        dot(at(6).millis(), 0, 2),
        "plain".into(),
        Some("text/plain".into()),
        ttl,
    ));
    entry
}

#[test]
fn on_disk_encoding_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/records.txt"));
    for (name, entry) in sample_entries() {
        golden.check_round_trip(name, &entry, &stored::encode(&entry), stored::decode);
    }
    golden.finish();
}

#[test]
fn compact_encoding_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/compact-entries.txt"));
    for (name, entry) in sample_entries() {
        let mut bytes = Vec::new();
        crate::compact::encode_into(&entry, &mut bytes);
        golden.check_round_trip(name, &entry, &bytes, crate::compact::decode);
    }
    golden.finish();
}

#[test]
fn entry_hashes_are_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/hashes.txt"));
    let key = Key::new("a key".as_bytes()).unwrap();
    for (name, entry) in sample_entries() {
        let encoding_and_digest =
            [canonical::encode_entry(&key, &entry), entry.digest(&key, &DIGEST_KEY).to_be_bytes().to_vec()]
                .concat();
        golden.check_encoding(name, &encoding_and_digest);
    }
    golden.check_encoding("the token (hash position) of a key", &key.token().0.to_be_bytes());
    golden.finish();
}

#[test]
fn context_token_encoding_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/context-tokens.txt"));
    let (mac_key, key) = (ContextTokenKey::derive(&DIGEST_KEY), Key::new("a key".as_bytes()).unwrap());
    for (name, entry) in sample_entries() {
        let client_context = ClientContext::from_entry(&entry, 0x0123_4567_89ab_cdef);
        let encoded = context_token::mint(&mac_key, &CLUSTER, &key, &client_context);
        let verify = |bytes: &[u8]| {
            context_token::verify(&mac_key, &CLUSTER, &key, std::str::from_utf8(bytes).unwrap())
        };
        golden.check_round_trip(name, &client_context, encoded.as_bytes(), verify);
        if let [oldest, _, ..] = entry.siblings() {
            let partial =
                ClientContext::from_partial_read(&entry, &[oldest.dot()], Hlc::MAX, 0x0123_4567_89ab_cdef);
            let encoded = context_token::mint(&mac_key, &CLUSTER, &key, &partial);
            golden.check_round_trip(
                &format!("{name}, of which the oldest is unread"),
                &partial,
                encoded.as_bytes(),
                verify,
            );
        }
    }
    golden.finish();
}

#[test]
fn export_format_is_unchanged() {
    let mut golden = GoldenFile::parse(include_str!("../../../tests/frozen/exports.txt"));
    for (name, prefix, range_count) in
        [("prefix export", "a", 0), ("full export", "", crate::EXPORT_RANGE_COUNT)]
    {
        let header = ExportHeader {
            cluster: CLUSTER,
            started_ms: 1_700_000_000_000,
            prefix: prefix.as_bytes().to_vec(),
        };
        let (mut bytes, range_hashes) = (Vec::new(), vec![[3; 16]; range_count]);
        let mut writer = ExportWriter::start(&header, &mut bytes);
        let mut items = vec![ExportItem::Header(header)];
        for (sample_name, entry) in sample_entries().into_iter().take(3) {
            let (key, hash) = (Key::new(sample_name.as_bytes()).unwrap(), [5; 16]);
            writer.write_entry(&key, &entry, &hash, &mut bytes);
            items.push(ExportItem::Entry(ExportEntry { key, entry, hash }));
        }
        writer.finish(&[9; 16], &range_hashes, &mut bytes);
        items.push(ExportItem::Trailer(ExportTrailer { entry_count: 3, hash: [9; 16], range_hashes }));
        golden.check_round_trip(name, &items, &bytes, |bytes| {
            let mut reader = ExportReader::default();
            reader.feed(bytes);
            std::iter::from_fn(|| reader.read().transpose()).collect::<Result<Vec<_>, _>>()
        });
    }
    golden.finish();
}

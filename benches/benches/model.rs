//! Benchmarks merging, hashing and encoding entries, and minting and verifying context tokens.
#![allow(missing_docs, clippy::unwrap_used)]

use std::hint::black_box;
use std::time::Duration;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use mangrove_benches::{DIGEST_KEY, apply_overwrite, apply_write, dot, entry, key, value};
use model::{
    ClientContext, ClusterId, Context, ContextTokenKey, Entry, Expiry, canonical, context_token, stored,
};

const SIZES: [(&str, usize); 2] = [("128B", 128), ("1MiB", 1 << 20)];

fn bench_merge(c: &mut Criterion) {
    let first = entry(dot(1, 1), value(128));
    let concurrent = entry(dot(2, 2), value(128));
    let newer = apply_overwrite(first.clone(), dot(3, 2), value(128));
    let cases: [(&str, &Entry, &Entry); 3] =
        [("equal", &first, &first), ("disjoint_siblings", &first, &concurrent), ("replaced", &first, &newer)];
    let mut group = c.benchmark_group("model/merge");
    for (name, local, remote) in cases {
        group.bench_function(name, |b| {
            b.iter_batched_ref(
                || local.clone(),
                |local| local.merge(black_box(remote)),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

fn bench_canonical(c: &mut Criterion) {
    let mut group = c.benchmark_group("model/canonical");
    for (name, bytes) in SIZES {
        let value = value(bytes);
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(format!("sibling_hash/{name}"), |b| {
            b.iter(|| {
                canonical::sibling_hash(
                    dot(1, 1),
                    black_box(&value),
                    None,
                    Expiry::NEVER,
                    model::Extension::default(),
                )
            });
        });
    }
    group.finish();
    // The digest covers only the siblings' hashes, so its cost does not depend on the value size.
    let (key, entry) = (key(1), entry(dot(1, 1), value(128)));
    c.bench_function("model/canonical/digest", |b| {
        b.iter(|| black_box(&entry).digest(black_box(&key), &DIGEST_KEY));
    });
}

fn bench_stored_encoding(c: &mut Criterion) {
    let mut group = c.benchmark_group("model/stored");
    for (name, bytes) in SIZES {
        let entry = entry(dot(1, 1), value(bytes));
        let encoded = stored::encode(&entry);
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(format!("encode/{name}"), |b| b.iter(|| stored::encode(black_box(&entry))));
        group.bench_function(format!("decode/{name}"), |b| {
            b.iter(|| stored::decode(black_box(&encoded)).unwrap());
        });
    }
    group.finish();
}

fn bench_context_tokens(c: &mut Criterion) {
    let (signing_key, cluster, key) = (ContextTokenKey::derive(&DIGEST_KEY), ClusterId([9; 16]), key(1));
    let mut entry = Entry::default();
    for writer in 1..=3 {
        entry = apply_write(entry, &Context::default(), dot(writer, writer), value(16));
    }
    let context_token =
        context_token::mint(&signing_key, &cluster, &key, &ClientContext::from_entry(&entry, 1));
    let mut group = c.benchmark_group("model/context_token/3_writers");
    group.bench_function("mint", |b| {
        b.iter(|| {
            context_token::mint(
                &signing_key,
                &cluster,
                &key,
                &ClientContext::from_entry(black_box(&entry), 1),
            )
        });
    });
    group.bench_function("open", |b| {
        b.iter(|| context_token::verify(&signing_key, &cluster, &key, black_box(&context_token)).unwrap());
    });
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(30)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_millis(1_500));
    targets = bench_merge, bench_canonical, bench_stored_encoding, bench_context_tokens
}
criterion_main!(benches);

//! Tests that a node's memory follows its cache size and not its data.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::cluster::start_with_memory_limit;
use crate::support::{Api, wait_until};

const LIMIT_MIB: u64 = 256;
/// The default cache is an eighth of the limit.
const CACHE_MIB: u64 = LIMIT_MIB / 8;
/// The overhead that docs/reference/installation.md states for a million keys.
const OVERHEAD_MIB: u64 = 192;
const KEY_COUNT: u64 = 1_000_000;
const KEYS_PER_BATCH: u64 = 500;
/// A multiple of 3, so that a value has no Base64 padding.
const VALUE_BYTES: usize = 1_002;

fn wait_ready(api: Api) {
    wait_until("the node is ready", Duration::from_secs(600), || match api.fetch("/readyz")? {
        response if response.is_success() => Ok(()),
        response => Err(response.text()),
    });
}

fn stores_and_reopens_a_million_values(engine: &str) {
    let (container, api) = start_with_memory_limit(engine, LIMIT_MIB);
    wait_ready(api);
    // Each value is a different part of the same random bytes, so the values do not compress.
    let mut random = vec![0; 3 * KEY_COUNT as usize + VALUE_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut random);
    let encoded = STANDARD.encode(&random);
    let put = |number: u64| {
        let value = &encoded[4 * number as usize..][..VALUE_BYTES / 3 * 4];
        format!(r#"{{"op":"put","key":"key/{number}","value":"{value}"}}"#)
    };
    for first in (0..KEY_COUNT).step_by(KEYS_PER_BATCH as usize) {
        let operations: Vec<String> = (first..first + KEYS_PER_BATCH).map(put).collect();
        let body = format!(r#"{{"operations":[{}]}}"#, operations.join(","));
        let response =
            api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap();
        assert!(response.is_success(), "after {first} keys: {response:?}");
    }
    let (written, writing_mib) = (api.view().unwrap(), container.peak_memory_mib());
    assert_eq!(written.keys, KEY_COUNT);

    container.kill_and_start();
    wait_ready(api);
    assert_eq!(api.view().unwrap().root, written.root);
    for number in (0..KEY_COUNT as usize).step_by(997) {
        assert_eq!(api.get_value(&format!("key/{number}")).unwrap(), random[3 * number..][..VALUE_BYTES]);
    }
    let reopening_mib = container.peak_memory_mib();
    println!("{engine}: at most {writing_mib} MiB while writing, and {reopening_mib} MiB after the restart");
    assert!(writing_mib.max(reopening_mib) <= CACHE_MIB + OVERHEAD_MIB);
}

#[test]
#[ignore = "needs Docker and takes minutes: .ci/run memory runs it"]
fn sled_stores_and_reopens_a_million_values_in_256_mib() {
    stores_and_reopens_a_million_values("sled");
}

#[test]
#[ignore = "needs Docker and takes minutes: .ci/run memory runs it"]
fn fjall_stores_and_reopens_a_million_values_in_256_mib() {
    stores_and_reopens_a_million_values("fjall");
}

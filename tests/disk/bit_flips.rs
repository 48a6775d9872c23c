//! Flips bits at many offsets in the store file of a stopped node. However the engine reacts, the node must
//! start, report any damage that it detects, and be repaired by its peers.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::support::{Api, Cluster, WAIT_TIMEOUT, copy_dir, random_bytes, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const REGIONS: u64 = 72;
const KEYS: usize = 80;
const FLAGS: &[&str] = &["--repair-interval", "100ms", "--scrub-bytes-per-second", "1GB"];

fn key(number: usize) -> String {
    format!("k/{number}")
}

/// Returns the value of a key. Every eighth value is large enough to be stored in several parts.
fn value(number: usize) -> Vec<u8> {
    random_bytes(number as u64, if number.is_multiple_of(8) { 40_000 } else { 200 })
}

/// Flips bits at a random offset in one of the `REGIONS` equal regions of the file, and describes the change.
fn flip_bits(path: &Path, region: u64, rng: &mut StdRng) -> String {
    let mut bytes = fs::read(path).unwrap();
    let region_len = bytes.len() as u64 / REGIONS;
    let offset = (region * region_len + rng.random_range(0..region_len)) as usize;
    let run_len = [1, 1, 8, 4_096][rng.random_range(0..4_usize)];
    let bit = 1_u8 << rng.random_range(0..8_u8);
    bytes.iter_mut().skip(offset).take(run_len).for_each(|byte| *byte ^= bit);
    fs::write(path, &bytes).unwrap();
    format!("{run_len} bytes at {offset} of {}", bytes.len())
}

/// Returns `true` once every value is readable, or `false` if the store has stopped. Any response other than
/// the correct value or 503 fails the test.
fn wait_all_readable(api: Api, case: &str) -> bool {
    let mut verified = 0;
    wait_until(format!("{case}: every value is readable"), WAIT_TIMEOUT, || {
        let ready = api.fetch("/readyz")?;
        if ready.text().contains("the store has stopped") && ready.text().contains("cannot be read") {
            return Ok(false);
        }
        while verified < KEYS {
            let response = api.fetch(&format!("/v1/kv/{}", key(verified)))?;
            match response.status {
                200 => {
                    assert!(response.body == value(verified), "{case}: {} has the wrong value", key(verified))
                }
                503 => return Err(response.text()),
                status => panic!("{case}: {}: {status} {}", key(verified), response.text()),
            }
            verified += 1;
        }
        Ok(true)
    })
}

#[test]
#[ignore = "heavy: .ci/run heavy runs it"]
fn node_recovers_from_bit_flips_anywhere_in_store() {
    let mut cluster = Cluster::start(3, FLAGS);
    for number in 0..KEYS {
        cluster.api(number % 3).put(&key(number), value(number));
    }
    for number in 0..20 {
        cluster.api(0).put(&format!("d/{number}"), "x");
    }
    cluster.wait_equal_roots();
    (0..20).for_each(|number| drop(cluster.api(1).delete(&format!("d/{number}"))));
    cluster.wait_equal_roots();
    // Data written before a restart is covered by the engine's snapshot, which is read through a different
    // code path.
    for _ in 0..3 {
        cluster.nodes[2].stop();
        cluster.nodes[2].start_and_wait();
        (0..10).for_each(|number| drop(cluster.api(2).put(&key(number), value(number))));
        cluster.wait_equal_roots();
    }
    cluster.nodes[2].stop();
    let (dir, undamaged) = (cluster.nodes[2].data_dir.clone(), cluster.temp_dir().join("good"));
    copy_dir(&dir, &undamaged);
    let mut rng = StdRng::seed_from_u64(17);
    let mut outcomes: BTreeMap<&str, u32> = BTreeMap::new();
    for region in 0..REGIONS {
        fs::remove_dir_all(&dir).unwrap();
        copy_dir(&undamaged, &dir);
        let case = flip_bits(&dir.join("engine/db"), region, &mut rng);
        let log_offset = cluster.nodes[2].log().len();
        cluster.nodes[2].start();
        let api = cluster.api(2);
        let mut restarted = false;
        if !wait_all_readable(api, &case) {
            // A read found the damage after startup and stopped the store. The next start must recover.
            restarted = true;
            cluster.nodes[2].kill9();
            cluster.nodes[2].start();
            assert!(wait_all_readable(api, &case), "{case}: the store stopped again");
        }
        cluster.wait_equal_roots();
        // The scrub may find damage between the two reads, so they are repeated until they agree.
        let view = wait_until(format!("{case}: the log and the status agree"), WAIT_TIMEOUT, || {
            let view = api.fetch("/v1/cluster")?.json();
            let log = cluster.nodes[2].log().split_off(log_offset);
            let is_logged =
                log.contains("moved aside") || log.contains("were lost") || log.contains("is damaged");
            if is_logged == view["damage"].is_null() { Err(log) } else { Ok(view) }
        });
        let is_moved_aside = dir.join("engine.damaged.1").exists();
        let outcome = match (is_moved_aside, view["damage"].is_null()) {
            (true, _) if restarted => "the store stopped, and the next start moved the directory aside",
            (true, _) => "the directory was moved aside",
            (false, false) => "records were lost and repaired",
            (false, true) => "no damage was detected and no data was missing",
        };
        *outcomes.entry(outcome).or_default() += 1;
        cluster.nodes[2].kill9();
    }
    println!("{outcomes:?}");
    assert!(outcomes.len() > 1, "{outcomes:?}");
    // The two undamaged nodes must still have all data.
    assert!((0..2).all(|node| wait_all_readable(cluster.api(node), "a peer")));
}

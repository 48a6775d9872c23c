//! Zeroes one random used block in the store of a single node. The node must then have all data, or report a loss and keep
//! the original files. The seed chooses the blocks, but their contents depend on the timing of the engine's writes.

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

use super::*;
use crate::support::{Node, copy_dir};

const BLOCK_BYTES: usize = 4096;
const SLED_SEGMENT_BYTES: usize = 2 << 20;

/// Writes keys of 200 bytes, and overwrites or deletes a quarter of them. The restart leaves sled a snapshot, and fjall
/// both tables and a journal.
fn fill_and_stop(node: &mut Node, key_count: u64) -> Values {
    let mut values = Values::new();
    for (round, step) in [(0, 1), (1, 4)] {
        node.start_and_wait();
        for numbers in Vec::from_iter((0..key_count).step_by(step)).chunks(500) {
            let operations = numbers.iter().map(|number| {
                let (key, value) = (format!("key/{number}"), random_bytes(round * key_count + number, 200));
                if round == 1 && number % 8 == 0 {
                    values.remove(&key);
                    return json!({ "op": "delete", "key": key });
                }
                values.insert(key.clone(), value.clone());
                json!({ "op": "put", "key": key, "value": BASE64_STANDARD.encode(value) })
            });
            let body = json!({ "operations": Vec::from_iter(operations) }).to_string();
            assert!(
                node.api()
                    .send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body)
                    .unwrap()
                    .is_success()
            );
        }
        node.stop();
    }
    values
}

/// Starts the node, and returns whether it reports a loss. Panics if it has one that it does not report.
fn reports_loss(node: &mut Node, expected: &Values) -> bool {
    node.start();
    let has_loss = wait_until("the node exports its data, or reports a loss", WAIT_TIMEOUT, || {
        if !node.is_alive() {
            return Ok(true);
        }
        let exported = node.api().fetch("/v1/export").ok().and_then(|export| decode_export(&export.body));
        let readiness = node.api().fetch("/readyz")?.text();
        if readiness.contains("data-lost") || readiness.contains("store has stopped") {
            return Ok(true);
        }
        assert!(exported.ok_or(readiness)? == *expected, "the node has lost data silently");
        Ok(false)
    });
    if node.is_alive() {
        node.kill9()
    } else {
        assert_eq!(node.wait_exit().code(), Some(2))
    }
    has_loss
}

fn run_campaign(engine: &str, key_count: u64, trials: usize) {
    let mut cluster = Cluster::new(1, &["--engine", engine]);
    let [original, export] = ["original", "export"].map(|name| cluster.temp_dir().join(name));
    let node = &mut cluster.nodes[0];
    let (expected, store) = (fill_and_stop(node, key_count), node.data_dir.join("engine"));
    copy_dir(&node.data_dir, &original);
    let (files, mut blocks) = (read_files(&store), Vec::new());
    for (path, bytes) in &files {
        let used = bytes
            .chunks(BLOCK_BYTES)
            .enumerate()
            .filter(|(_, block)| **block != [0; BLOCK_BYTES][..block.len()]);
        blocks.extend(used.map(|(index, block)| (path, index * BLOCK_BYTES, block)));
    }
    let mut rng = StdRng::seed_from_u64(std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let (mut shares, mut most_undeleted) = (Vec::new(), 0);
    for (path, offset, block) in blocks.sample(&mut rng, trials) {
        println!("{engine}: byte {offset} of {}", path.display());
        let damage = |node: &mut Node| {
            node.wipe();
            copy_dir(&original, &node.data_dir);
            overwrite(&store.join(path), *offset, &vec![0; block.len()]);
        };
        damage(node);
        if !reports_loss(node, &expected) {
            continue;
        }
        let moved = Some(node.data_dir.join("engine.damaged.1")).filter(|dir| dir.exists());
        let kept = &read_files(moved.as_ref().unwrap_or(&store))[*path];
        // If sled opens the original, it releases the segments whose pages all have newer versions.
        let may_release = engine == "sled" && moved.is_none();
        let must_stay =
            |other: usize| !may_release || other / SLED_SEGMENT_BYTES == offset / SLED_SEGMENT_BYTES;
        let neighbours =
            blocks.iter().filter(|other| other.0 == *path && other.1 != *offset && must_stay(other.1));
        let changed = neighbours
            .filter(|(_, offset, block)| kept.get(*offset..offset + block.len()) != Some(block))
            .count();
        // sled appends to its last block even if the store then refuses writes.
        assert!(changed <= 1, "{changed} intact blocks were overwritten");
        salvage(moved.as_ref().unwrap_or(&node.data_dir), &export).expect_code(3);
        let saved = read_export(&export);
        fs::remove_file(&export).unwrap();
        let count_current =
            |saved: &Values| saved.iter().filter(|(key, value)| expected.get(*key) == Some(value)).count();
        let current = count_current(&saved);
        if may_release {
            damage(node);
            salvage(&node.data_dir, &export).expect_code(3);
            assert_eq!(
                current,
                count_current(&read_export(&export)),
                "the start has destroyed current values"
            );
            fs::remove_file(&export).unwrap();
        }
        assert!(current + 400 >= expected.len(), "only {current} of {} keys were saved", expected.len());
        shares.push(100.0 * current as f64 / expected.len() as f64);
        most_undeleted = most_undeleted.max(saved.keys().filter(|key| !expected.contains_key(*key)).count());
    }
    shares.sort_by(f64::total_cmp);
    println!(
        "{engine}: {} of {trials} trials reported a loss. Percent of the keys saved: lowest {:.2?}, median {:.2?}. \
         At most {most_undeleted} deleted keys returned",
        shares.len(),
        shares.first(),
        shares.get(shares.len() / 2)
    );
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn zeroed_block_causes_no_silent_loss() {
    run_campaign("sled", 8_000, 2);
    run_campaign("fjall", 8_000, 2);
}

#[test]
#[ignore = "takes several minutes: .ci/run recovery runs it"]
fn hundred_zeroed_blocks_with_sled() {
    run_campaign("sled", 20_000, 100);
}

#[test]
#[ignore = "takes several minutes: .ci/run recovery runs it"]
fn hundred_zeroed_blocks_with_fjall() {
    run_campaign("fjall", 20_000, 100);
}

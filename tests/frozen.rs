//! What was promised with commits 37c3c73 and 2b7d561 goes on working: their data opens, their clients and scripts are answered as before, and
//! their members are members still. The forms of single records and frames are held beside the code, by the other files of
//! `tests/frozen`.

mod lines;
mod mixed;
mod openapi;
mod released;
mod shown;

use std::fs;
use std::path::Path;

use crate::support::{Cluster, SOON, ask, json, mangrove, run};
use http_api::METRICS;
use hyper::Method;
use released::Release;
use serde_json::Value;

/// One cluster for all that takes one: three nodes on what three of 37c3c73 have left.
#[test]
fn a_cluster_of_37c3c73_goes_on() {
    let cluster = opened_whole(&released::OF_37C3C73);
    let description = cluster.api(0).fetch("/openapi.json").unwrap().json();
    let broken = [
        lines::broken("openapi.txt", &openapi::lines(&description)),
        lines::broken("json.txt", &shown::lines(cluster)),
    ];
    assert!(broken.iter().all(String::is_empty), "{}", broken.concat());
}

#[test]
fn a_cluster_of_2b7d561_goes_on() {
    opened_whole(&released::OF_2B7D561);
}

/// Starts a cluster on the data of a release, and checks that its values, its context token and its export still work.
fn opened_whole(release: &Release) -> Cluster {
    let cluster = released::cluster(release);
    let home = cluster.home();
    let wanted =
        |name: &str| -> Value { serde_json::from_slice(&fs::read(home.join(name)).unwrap()).unwrap() };
    for node in &cluster.nodes {
        let holds = |target: &str| node.api().fetch(target).unwrap().json();
        assert_eq!(node.view().root, release.root, "{} has another root than before", node.name);
        // Repair would hide a store that has lost records while it opened.
        assert_eq!(holds("/v1/cluster")["damage"], Value::Null, "{}", node.name);
        assert!(holds(LIST) == wanted("list.json"), "{} lists other keys or values than before", node.name);
        assert_eq!(holds("/v1/kv/a/siblings?siblings=true"), wanted("siblings.json"), "{}", node.name);
    }

    let token = fs::read_to_string(home.join("context-token.a-plain")).unwrap();
    let plain = "/v1/kv/a/plain";
    let read = cluster.api(1).send(Method::GET, plain, &[("mangrove-context", token.trim())], "").unwrap();
    assert_eq!(read.status, 200, "a read with an old context token: {}", read.text());
    let write =
        cluster.api(2).send(Method::PUT, plain, &[("mangrove-context", token.trim())], "new").unwrap();
    assert_eq!((write.status, write.header("mangrove-siblings")), (204, Some("1")), "{}", write.text());

    the_export_comes_back(release, home, &wanted("list.json"));
    cluster
}

const LIST: &str = "/v1/kv?values=true&limit=1000";

/// An empty node holds the same after an import, but for what belongs to one cluster.
#[track_caller]
fn the_export_comes_back(release: &Release, home: &Path, wanted: &Value) {
    let empty = Cluster::start(1, &[]);
    let told = json(
        &ask(empty.api(0), &["import", home.join("all.mangrove").to_str().unwrap(), "--json"]).expect(0),
    );
    assert_eq!(
        (&told["brought"], &told["refused"]),
        (&release.values.into(), &Value::Array(Vec::new())),
        "{told}"
    );
    let contents = |list: &Value| -> Vec<Value> {
        let item = |item: &Value| {
            ["key", "value", "content_type", "siblings", "expires"].map(|name| item[name].clone())
        };
        list["items"].as_array().unwrap().iter().map(|one| item(one).into()).collect()
    };
    let now = empty.api(0).fetch(LIST).unwrap().json();
    assert!(contents(&now) == contents(wanted), "an import of an old export gives something else");
}

#[test]
fn every_metric_that_was_promised_is_there() {
    let metrics = METRICS.iter().flat_map(|group| group.metrics);
    let lines = metrics.flat_map(|metric| {
        let labels = metric.labels.iter().map(|label| format!("{}{{{label}}}", metric.name));
        labels.chain([format!("{} is a {}", metric.name, metric.kind.name())]).collect::<Vec<_>>()
    });
    let broken = lines::broken("metrics.txt", &lines.collect());
    assert!(broken.is_empty(), "{broken}");
}

/// Every setting with a value that it took, in a file, as a variable and as a flag; and where a node is that was told nothing.
#[test]
fn every_setting_that_was_promised_is_taken() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/frozen/settings.toml");
    let text = fs::read_to_string(&file).unwrap();
    let said: Vec<(&str, &str)> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once(" = "))
        .map(|(key, value)| (key, value.trim_matches('"')))
        .collect();
    let flags = said.iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-")));
    let variables = said.iter().map(|(key, value)| (format!("MANGROVE_{}", key.to_uppercase()), value));
    for (how, command) in [
        ("file", mangrove().args(["serve", "--config"]).arg(&file)),
        ("flag", mangrove().arg("serve").args(flags)),
        ("environment", mangrove().arg("serve").envs(variables)),
    ] {
        let ran = run(command.args(["--print-config", "--json"]), SOON);
        assert_eq!(
            ran.code(),
            Some(0),
            "{}\na setting by {how} is not taken any more: {}",
            promise(&text),
            ran.stderr
        );
        let rows = json(&ran);
        for (key, value) in &said {
            let row = rows.as_array().unwrap().iter().find(|row| row["key"] == *key);
            let holds = row.is_some_and(|row| row["value"] == *value && row["source"] == how);
            assert!(holds, "{}\n{key} = {value}, said by {how}, is {row:?}", promise(&text));
        }
    }
    // The one that can be said by its variable alone, and where a node is found that was told nothing.
    let untold = run(
        mangrove().args(["serve", "--print-config", "--json"]).env("MANGROVE_SECRET", released::SECRET),
        SOON,
    );
    let rows = json(&untold.expect(0));
    for (key, value) in [
        ("secret", "(hidden)"),
        ("http", "127.0.0.1:7710"),
        ("gossip", "127.0.0.1:7711"),
        ("data_dir", "mangrove-data/node"),
    ] {
        let row = rows.as_array().unwrap().iter().find(|row| row["key"] == key);
        assert!(
            row.is_some_and(|row| row["value"] == value),
            "{}\nthe default {key} is {row:?}",
            promise(&text)
        );
    }
}

fn promise(file: &str) -> String {
    let lines = file.lines().filter_map(|line| line.strip_prefix("# "));
    format!("a promise is broken.\n{}\n", lines.collect::<Vec<_>>().join("\n"))
}

//! Tests the usage by folder: the command, its route and the key browser.

use std::fs::File;
use std::io::Write;

use hyper::Method;
use serde_json::{Value, json};

use crate::support::{
    Api, Cluster, SmallDisk, WAIT_TIMEOUT, assert_fails, operator_token, parse_json, run_cli,
    run_cli_with_token, start_with_access_tokens, wait_until,
};

fn put_all(api: Api, keys: impl Iterator<Item = String>) {
    let operations = Vec::from_iter(keys.map(|key| json!({"op": "put", "key": key, "text": "v"})));
    for chunk in operations.chunks(5_000) {
        let body = json!({"operations": chunk}).to_string();
        let response =
            api.send(Method::POST, "/v1/batch", &[("content-type", "application/json")], body).unwrap();
        assert!(response.is_success(), "{}", response.text());
    }
}

fn usage(api: Api, arguments: &[&str]) -> Value {
    parse_json(&run_cli(api, &[&["usage", "--json"], arguments].concat()).expect_code(0))
}

/// Returns each folder with its number of keys.
fn folders(report: &Value) -> Vec<(&str, u64)> {
    let rows = report["folders"].as_array().unwrap().iter();
    rows.map(|row| (row["prefix"].as_str().unwrap(), row["keys"].as_u64().unwrap())).collect()
}

#[test]
fn members_and_followers_show_the_largest_folder_first() {
    let mut cluster = Cluster::start(1, &["--followers-max", "1"]);
    let member = cluster.api(0);
    put_all(member, ["a/1", "a/x/2", "a/deleted", "top", "user:1", "user:2"].into_iter().map(String::from));
    member.put("b/large", vec![7; 300_000]);
    member.delete("a/deleted");
    cluster.add_follower("f1", &[0], &[]);
    cluster.nodes[1].start_and_wait();
    cluster.wait_equal_roots();

    let report = usage(member, &[]);
    assert_eq!(folders(&report), [("b/", 1), ("a/", 2)]);
    assert!((300_007..300_200).contains(&report["folders"][0]["bytes"].as_u64().unwrap()), "{report}");
    assert_eq!((&report["direct"]["keys"], &report["total"]["keys"]), (&json!(3), &json!(6)));
    assert_eq!(usage(cluster.api(1), &[]), report);
    assert_eq!(folders(&usage(member, &["a/"])), [("a/x/", 1)]);
    assert_eq!(folders(&usage(member, &["--delimiter", ":"])), [("user%3A", 2)]);
    assert_eq!(usage(member, &["--delimiter", ""])["direct"], report["total"]);
    assert_eq!(usage(member, &["none/"])["total"], json!({"keys": 0, "bytes": 0}));

    assert!(
        run_cli(member, &["usage", "--delimiter", ":"]).expect_code(0).stdout_text().contains("\nuser: ")
    );
    let table = run_cli(member, &["usage", "--limit", "1"]).expect_code(0).stdout_text();
    let lines = Vec::from_iter(table.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
    let starts = ["folder keys size", "b/ 1 ", "1 smaller folder 2 ", "no folder 3 ", "in total 6 "];
    assert!(
        lines.len() == 5 && lines.iter().zip(starts).all(|(line, start)| line.starts_with(start)),
        "{table}"
    );
    for api in cluster.apis() {
        let page = api.fetch("/dashboard/keys").unwrap().text();
        assert!(page.contains(">2 keys, ") && page.contains(">1 key, "), "{page}");
    }
}

#[test]
fn usage_needs_read_permission_and_hides_reserved_keys() {
    let (cluster, secret_file) = start_with_access_tokens(1);
    let api = cluster.api(0);
    let operator = operator_token(&secret_file);
    let created =
        run_cli_with_token(&operator, api, &["token", "new", "web", "--read", "app/"]).expect_code(0);
    let web = created.stdout_text().trim().to_owned();
    // These keys sort before and after the reserved ones.
    for key in ["%00a/1", "app/x/1"] {
        run_cli_with_token(&operator, api, &["put", key, "v"]).expect_code(0);
    }
    let report = parse_json(&run_cli_with_token(&operator, api, &["usage", "--json"]).expect_code(0));
    assert_eq!(folders(&report), [("app/", 1), ("%00a/", 1)]);
    let reserved =
        run_cli_with_token(&operator, api, &["usage", "%00mangrove/token/", "--json"]).expect_code(0);
    assert_eq!(parse_json(&reserved)["total"]["keys"], 0);
    let own = parse_json(&run_cli_with_token(&web, api, &["usage", "app/", "--json"]).expect_code(0));
    assert_eq!(folders(&own), [("app/x/", 1)]);
    assert_fails(run_cli_with_token(&web, api, &["usage"]), 1, "may read only keys that start with 'app/'");
    assert_eq!(api.fetch("/v1/usage").unwrap().status, 401);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn many_keys_and_folders_take_several_pages() {
    let cluster = Cluster::start(1, &[]);
    let api = cluster.api(0);
    put_all(api, (0..21_000).map(|number| format!("large/{number}")));
    put_all(api, (0..5_000).map(|number| format!("small{number:04}/k")));
    for prefix in ["large/", "small"] {
        let page = api.fetch(&format!("/v1/usage?prefix={prefix}")).unwrap().json();
        assert!(page["next"].is_string(), "one request has covered all of {prefix}");
    }
    let report = usage(api, &["--limit", "1"]);
    assert_eq!(folders(&report), [("large/", 21_000)]);
    assert_eq!(report["other_folders"]["count"], 5_000);
    assert_eq!(report["total"]["keys"], 26_000);
    assert!(api.fetch("/dashboard/keys").unwrap().text().contains(">at least "));
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn usage_works_on_a_full_disk() {
    let Some(disk) = SmallDisk::with_size(100) else {
        println!("SKIPPED: mounting is not allowed here");
        return;
    };
    let mut cluster = Cluster::new(1, &[]);
    cluster.nodes[0].data_dir = disk.path().join("n1");
    cluster.nodes[0].start_and_wait();
    let api = cluster.api(0);
    api.put("team-a/1", vec![7; 100_000]);
    let mut filler = File::create(disk.path().join("filler")).unwrap();
    while filler.write_all(&[7; 1 << 16]).is_ok() {}
    wait_until("the node refuses writes", WAIT_TIMEOUT, || {
        match api.try_put("team-a/1", vec![7; 100_000])? {
            response if response.is_success() => Err("the write has succeeded".to_owned()),
            _ => Ok(()),
        }
    });
    assert_eq!(folders(&usage(api, &[])), [("team-a/", 1)]);
}

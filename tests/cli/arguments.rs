//! Tests how commands interpret their arguments, including ambiguous values and paths.

use std::fs;

use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, mangrove, parse_json, run, run_cli, wait_until,
};
use serde_json::json;

const PEM: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIA==\n-----END PRIVATE KEY-----\n";

#[test]
fn option_like_value_is_stored_or_rejected_without_echo() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    for value in ["-5", "- item", PEM] {
        run_cli(api, &["put", "k", value]).expect_code(0);
        assert_eq!(api.get_text("k").as_deref(), Some(value));
    }
    run_cli(api, &["put", "-5", "v"]).expect_code(0);
    for command in [&["get"][..], &["list"], &["delete"]] {
        run_cli(api, &[command, &["-5"]].concat()).expect_code(0);
    }
    let endpoint = format!("http://{}", api.address);
    run(mangrove().args(["put", "--endpoint", &endpoint, "--", "k", "--json"]), WAIT_TIMEOUT).expect_code(0);
    assert_eq!(api.get_text("k").as_deref(), Some("--json"));
    // A mistyped option is not stored as a value. The error does not echo the arguments, which may be secret.
    for cli_args in [&["--pass-word"][..], &["my", "pass-word"]] {
        let rejection = run_cli(api, &[&["put", "k"][..], cli_args].concat()).expect_code(2).stderr;
        assert!(!rejection.contains("pass-word") && rejection.contains("--"), "{rejection}");
    }
    assert_eq!(api.get_text("k").as_deref(), Some("--json"));
    assert!(run_cli(api, &["list", "--lng"]).expect_code(2).stderr.contains("--long"));
}

#[test]
fn get_writes_to_exact_output_path() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, temp_dir) = (cluster.api(0), cluster.temp_dir());
    api.put("k", "v");
    let endpoint = format!("http://{}", api.address);
    for (cli_args, name) in [
        (&["-ovalue.txt", "k"][..], "value.txt"),
        (&["-o=value", "k"][..], "value"),
        (&["k", "-o", "Foo$Bar.class"][..], "Foo$Bar.class"),
    ] {
        let mut get = mangrove();
        run(get.args(["get", "--endpoint", &endpoint]).args(cli_args).current_dir(temp_dir), WAIT_TIMEOUT)
            .expect_code(0);
        assert_eq!(fs::read_to_string(temp_dir.join(name)).unwrap(), "v", "{name}");
    }
}

#[test]
fn put_infers_content_type_from_file_name() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("app.json"));
    fs::write(&file, "{}").unwrap();
    let put_args = ["put", "k", "--file", file.to_str().unwrap()];
    run_cli(api, &put_args).expect_code(0);
    assert_eq!(api.get("k").header("content-type"), Some("application/json"));
    run_cli(api, &[&put_args[..], &["--content-type", "text/x"]].concat()).expect_code(0);
    assert_eq!(api.get("k").header("content-type"), Some("text/x"));
}

/// `docker run --env-file` passes quotes through as part of the value.
#[test]
fn data_dir_is_unquoted_and_logged_as_absolute_path() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().canonicalize().unwrap();
    let node = &mut cluster.nodes[0];
    let serve_command = |data_dir: &str| {
        let mut command = mangrove();
        command.args(["serve", "--http", &node.http.to_string(), "--gossip", &node.gossip.to_string()]);
        command.env("MANGROVE_DATA_DIR", data_dir).current_dir(&temp_dir);
        command
    };
    let (quoted, relative) =
        (serve_command(&format!("\"{}/volume\"", temp_dir.display())), serve_command("volume"));
    for command in [quoted, relative] {
        node.start_with(command);
        node.wait_ready();
        node.stop();
    }
    assert!(temp_dir.join("volume/member").exists());
    assert_eq!(
        node.log().matches(&format!("data={}/volume ", temp_dir.display())).count(),
        2,
        "{}",
        node.log()
    );
    let rejection =
        run(&mut print_config_command(&temp_dir, "$HOME/volume"), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("MANGROVE_DATA_DIR") && rejection.contains("'$NAME'"), "{rejection}");
}

/// A shell expands `~/` only at the start of a word, and a service manager runs commands without a shell.
#[test]
fn expands_tilde_in_all_path_arguments() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, home_dir) = (cluster.api(0), tempfile::tempdir().unwrap());
    let work_dir = home_dir.path().join("here");
    fs::create_dir(&work_dir).unwrap();
    fs::write(home_dir.path().join("v"), "value").unwrap();
    let address = api.address.to_string();
    for (cli_args, expected_file) in [
        (&["put", "k", "--file=~/v", "--endpoint", &address][..], "v"),
        (&["get", "k", "--output=~/got", "--endpoint", &address], "got"),
        (&["export", "~/export", "--endpoint", &address], "export"),
        (&["export", "--dir", "~/files", "--endpoint", &address], "files/k"),
        (&["import", "--dir=~/files", "--endpoint", &address], "files/k"),
        (&["secret", "new", "~/secret"], "secret"),
        (&["token", "operator", "~/secret"], "secret"),
        (&["man", "--dir=~/pages"], "pages/mangrove.1"),
        (&["init", "~/mangrove.toml"], "mangrove.toml"),
        (&["serve", "--print-config", "--config=~/mangrove.toml", "--data-dir=~/data"], "mangrove.toml"),
    ] {
        run(mangrove().args(cli_args).env("HOME", home_dir.path()).current_dir(&work_dir), WAIT_TIMEOUT)
            .expect_code(0);
        assert!(home_dir.path().join(expected_file).exists(), "{cli_args:?}");
    }
    assert_eq!(fs::read_dir(&work_dir).unwrap().count(), 0, "no file or directory named ~ may be created");
}

fn print_config_command(temp_dir: &std::path::Path, data_dir: &str) -> std::process::Command {
    let mut command = mangrove();
    command.args(["serve", "--print-config"]).env("MANGROVE_DATA_DIR", data_dir).current_dir(temp_dir);
    command
}

#[test]
fn watches_single_key_and_lists_values_by_prefix() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let path = cluster.temp_dir().join("watched");
    let mut watch = mangrove();
    watch.args(["watch", "--key", "a", "--endpoint", &format!("http://{}", api.address)]);
    let output = fs::File::create(&path).unwrap();
    let _watcher = ChildGuard(watch.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap());
    let wait_for_output = |expected: &str| {
        wait_until(expected, WAIT_TIMEOUT, || match fs::read_to_string(&path).unwrap() {
            printed if printed.contains(expected) => Ok(printed),
            printed => Err(printed),
        })
    };
    wait_for_output("watching");
    api.put("a/b", "2");
    api.put("ab", "3");
    api.put("a", "1");
    let printed = wait_for_output("put\ta\t");
    assert_eq!(printed.matches("put").count(), 1, "{printed}");
    assert_eq!(
        run_cli(api, &["list", "a", "--values"]).expect_code(0).stdout_text(),
        "a\t1\na/b\t2\nab\t3\n"
    );
    api.put("a", "two\r\nlines\x1b[2J");
    assert!(
        run_cli(api, &["list", "a", "--values"])
            .expect_code(0)
            .stdout_text()
            .starts_with("a\ttwo\\r\\nlines\\x1b[2J\n")
    );
    let line = run_cli(api, &["list", "a/", "--values", "--json"]).expect_code(0);
    assert_eq!(parse_json(&line)["value"], "Mg==");
}

#[test]
fn batch_accepts_compact_and_pretty_json_documents() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, file) = (cluster.api(0), cluster.temp_dir().join("batch.json"));
    let document = json!({"operations": [{"op": "put", "key": "a", "text": "1"}, {"op": "get", "key": "a", "text": true}]});
    let array = &document["operations"];
    for text in [document.to_string(), format!("{document:#}"), array.to_string(), format!("{array:#}")] {
        fs::write(&file, text).unwrap();
        let results = run_cli(api, &["batch", file.to_str().unwrap()]).expect_code(0).stdout_text();
        assert!(results.lines().count() == 2 && results.contains("\"text\":\"1\""), "{results}");
    }
}

#[test]
fn put_prints_a_context_token_for_the_next_request() {
    let cluster = Cluster::start(1, &[]);
    let written = parse_json(&run_cli(cluster.api(0), &["put", "k", "v", "--json"]).expect_code(0));
    let read = run_cli(cluster.api(0), &["get", "k", "--context", written["context"].as_str().unwrap()]);
    assert_eq!(read.expect_code(0).stdout_text(), "v");
}

#[test]
fn errors_give_no_advice_about_http() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(
        run_cli(cluster.api(0), &["expire", "k", "1h"]).expect_code(1).stderr,
        "mangrove: k not found\n"
    );
    for (arguments, advice) in
        [(&["expire", "k", "0s"][..], "such as 30s"), (&["put", "k", "v", "--context", "x"], "mangrove get")]
    {
        let stderr = run_cli(cluster.api(0), arguments).stderr;
        assert!(stderr.contains(advice) && !stderr.contains("PATCH"), "{stderr}");
    }
}

#[test]
fn help_groups_the_commands_and_leads_to_the_manual() {
    let help = run(mangrove().arg("--help"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    for expected in ["\nBack up and recover:\n  export ", "\nExamples:\n  mangrove dev\n", "docs/README.md"] {
        assert!(help.contains(expected), "{expected}: {help}");
    }
    let (overview, _) = help.split_once("Exit codes:").unwrap();
    assert!(overview.lines().skip(1).all(|line| line.len() <= 80), "{help}");
}

#[test]
fn unknown_command_suggests_the_one_for_the_task() {
    for (word, expected) in
        [("backup", "mangrove export"), ("restore", "mangrove import"), ("statsu", "'status'")]
    {
        let error = run(mangrove().args([word, "file"]), WAIT_TIMEOUT).expect_code(2).stderr;
        assert!(error.contains(expected) && !error.contains("batch"), "{error}");
    }
}

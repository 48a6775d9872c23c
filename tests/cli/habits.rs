//! Tests the tips for users who bring the habits of other tools.

use std::fs;
use std::process::Command;

use crate::redis::add_redis_ports;
use crate::support::{Cluster, WAIT_TIMEOUT, assert_fails, mangrove, run};

#[test]
fn refused_command_line_gets_the_right_tip() {
    for (line, tip) in [
        ("get --prefix flags/", "mangrove list PREFIX --values"),
        ("put a secret-value -w quorum", "`--w`, with two hyphens"),
        ("put a -ttl=1h", "`--ttl`, with two hyphens"),
        ("lease grant 60", "--ttl 60s"),
        ("kv get a", "without `kv`"),
        ("elect foo", "mangrove lock KEY"),
        ("ttl k", "mangrove expire"),
        ("drill stop", "--for 1s"),
    ] {
        let error = run(mangrove().args(line.split(' ')), WAIT_TIMEOUT).expect_code(2).stderr;
        assert!(error.contains(tip) && error.matches("tip:").count() == 1, "{line}: {error}");
        assert!(!error.contains("secret-value"), "{error}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for the options of script")]
fn valid_command_line_keeps_its_meaning_and_warns_only_at_a_terminal() {
    let cluster = Cluster::start(1, &[]);
    let (api, dir) = (cluster.api(0), cluster.temp_dir());
    fs::write(dir.join("file.json"), "{}").unwrap();
    api.put("flags/a", "on");
    let shell = |script: &str, line: &str| {
        let mut command = Command::new("sh");
        command
            .args(["-c", script])
            .env("LINE", format!("\"$PROGRAM\" {line}"))
            .env("PROGRAM", mangrove().get_program());
        run(command.env("MANGROVE_ENDPOINTS", cluster.nodes[0].url()).current_dir(dir), WAIT_TIMEOUT)
    };
    for (line, tip) in [
        ("put file @file.json", Some("use --file FILE")),
        ("put hyphen -", Some("omit VALUE")),
        ("delete flags/", Some("delete --prefix 'flags/'")),
        ("delete 'flags/*'", Some("delete --prefix 'flags/'")),
        ("list 'flags/*'", Some("mangrove list 'flags/'")),
        ("get flags/a -o json", Some("use --json")),
        ("put handle @someone", None),
    ] {
        assert_eq!(shell(r#"eval "$LINE""#, line).expect_code(0).stderr, "", "{line}");
        let at_terminal = shell(r#"script -qec "$LINE" /dev/null </dev/null"#, line);
        if at_terminal.code() == Some(127) {
            return println!("SKIPPED: script is not installed");
        }
        let text = at_terminal.expect_code(0).stdout_text();
        assert!(tip.map_or(!text.contains("warning"), |tip| text.contains(tip)), "{line}: {text}");
    }
    assert_eq!(
        ["file", "hyphen", "flags/a"].map(|key| api.get_text(key).unwrap()),
        ["@file.json", "-", "on"]
    );
    assert_eq!(fs::read_to_string(dir.join("json")).unwrap(), "on");
}

#[test]
fn redis_port_is_named_as_a_possible_mistake() {
    let mut cluster = Cluster::new(1, &[]);
    let redis = add_redis_ports(&mut cluster)[0];
    cluster.start_all();
    assert_fails(
        run(mangrove().args(["get", "a", "--endpoint", &redis.to_string()]), WAIT_TIMEOUT),
        1,
        "the Redis port",
    );
}

#[test]
fn new_secret_comes_with_the_advice_for_a_running_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let hint =
        run(mangrove().args(["secret", "new", "new"]).current_dir(&dir), WAIT_TIMEOUT).expect_code(0).stderr;
    assert!(hint.contains("A running cluster must first accept both"), "{hint}");
}

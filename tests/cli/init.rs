//! Tests of `mangrove init --hosts` and of access files. `tests/deploy/production/` uses both on hosts with systemd.

mod certificates;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use walkdir::WalkDir;

use crate::support::{
    ChildGuard, CommandOutput, PortBlock, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run, wait_until,
};

fn run_in(dir: &Path, arguments: &[&str]) -> CommandOutput {
    run(mangrove().args(arguments).current_dir(dir), WAIT_TIMEOUT)
}

fn init(dir: &Path, hosts: &str) -> CommandOutput {
    run_in(dir, &["init", &format!("--hosts={hosts}"), "cluster"])
}

/// Returns the files of the cluster's folder.
fn read_files(dir: &Path) -> BTreeMap<String, String> {
    let root = dir.join("cluster");
    let paths = WalkDir::new(&root).into_iter().map(|entry| entry.unwrap().into_path());
    let read = |path: PathBuf| {
        (path.strip_prefix(&root).unwrap().display().to_string(), fs::read_to_string(path).unwrap())
    };
    paths.filter(|path| path.is_file()).map(read).collect()
}

fn setting(dir: &Path, host: &str, key: &str) -> String {
    let config = format!("--config=cluster/{host}/mangrove.toml");
    let rows = parse_json(&run_in(dir, &["serve", &config, "--print-config", "--json"]).expect_code(0));
    rows.as_array().unwrap().iter().find(|row| row["key"] == key).unwrap()["value"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn replace_in(path: &Path, old: &str, new: &str) {
    fs::write(path, fs::read_to_string(path).unwrap().replace(old, new)).unwrap();
}

#[test]
fn bad_or_repeated_host_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for host in
        ["", "..", "../b", "b c", "b\"\n", "-b", "b:7710", "https://b", "*.b", "0.0.0.0", "10.0.0.256"]
    {
        assert_fails(init(dir.path(), &format!("a,{host}")), 2, "is not a host");
    }
    for (hosts, expected) in [
        ("", "is not a host"),
        ("a.example,A.example.=eu", "listed twice"),
        ("fd00::1,[fd00:0::1]", "listed twice"),
        ("a=", "is not a zone"),
        ("a,ca.key", "one of the cluster's files"),
        ("a,localhost", "loopback"),
        ("127.0.0.1,localhost", "the same address"),
        ("fd00::1,fd00--1", "the same node name"),
    ] {
        assert_fails(init(dir.path(), hosts), 2, expected);
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn secrets_are_private_and_no_host_gets_the_key_of_the_ca() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a.example=eu, fd00::2=us").expect_code(0);
    let files = read_files(dir);
    let is_secret = |text: &str| text.contains("PRIVATE KEY") || text.contains("mangrove-secret-");
    let mode = |name: &str| dir.join("cluster").join(name).metadata().unwrap().permissions().mode() & 0o777;
    let modes: Vec<u32> =
        files.iter().filter(|(_, text)| is_secret(text)).map(|(name, _)| mode(name)).collect();
    assert_eq!(modes, [0o600; 6]);
    assert_eq!(files.values().filter(|text| text.contains(&files["ca.key"])).count(), 1);
    assert!(files["client.env"].contains("https://a.example:7710,https://[fd00::2]:7710"));
    assert_eq!(
        ["zone", "gossip", "require_token"].map(|key| setting(dir, "fd00::2", key)),
        ["us", "[::]:7711", "on"]
    );
}

#[test]
fn second_run_adds_hosts_and_renews_certificates_but_keeps_the_rest() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a=eu").expect_code(0);
    assert_eq!(setting(dir, "a", "found"), "only-seed");
    replace_in(&dir.join("cluster/a/mangrove.toml"), "$CONFIG_DIR/data", "relative/data");
    let changed_by = |hosts: &str| -> Vec<String> {
        let before = read_files(dir);
        init(dir, hosts).expect_code(0);
        let after = read_files(dir);
        before.into_iter().filter(|(name, text)| after[name] != *text).map(|(name, _)| name).collect()
    };
    assert_eq!(changed_by("b"), ["a/client.env", "a/mangrove.toml", "client.env"]);
    assert_eq!(changed_by("a"), ["a/http.crt", "a/http.key"]);
    assert_eq!(
        ["join", "found", "zone", "data_dir"].map(|key| setting(dir, "a", key)),
        ["a:7711,b:7711", "together", "eu", "relative/data"]
    );
}

#[test]
fn member_with_empty_or_missing_settings_stays_among_the_seeds() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a,b").expect_code(0);
    let file = dir.join("cluster/b/mangrove.toml");
    let text = fs::read_to_string(&file).unwrap();
    for len in [text.find("http_cert").unwrap(), 0] {
        fs::write(&file, &text[..len]).unwrap();
        assert_fails(init(dir, "a"), 2, "may be truncated");
    }
    fs::remove_file(&file).unwrap();
    assert_fails(init(dir, "a"), 2, "b/mangrove.toml is missing");
    init(dir, "b").expect_code(0);
    assert_eq!(setting(dir, "a", "join"), "a:7711,b:7711");
}

#[test]
fn missing_damaged_or_foreign_credentials_are_never_replaced() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [own, foreign] = dirs.each_ref().map(|dir| {
        init(dir.path(), "a").expect_code(0);
        read_files(dir.path())
    });
    let dir = dirs[0].path();
    for name in ["secret", "ca.key", "ca.crt", "a/secret", "a/http.crt"] {
        let path = dir.join("cluster").join(name);
        let assert_refused = || {
            let before = read_files(dir);
            assert_fails(init(dir, "a,b"), 2, name);
            assert_eq!(read_files(dir), before);
        };
        for text in ["damaged", &foreign[name]] {
            fs::write(&path, text).unwrap();
            assert_refused();
        }
        if !name.starts_with("a/") {
            fs::remove_file(&path).unwrap();
            assert_refused();
        }
        fs::write(&path, &own[name]).unwrap();
    }
}

#[test]
fn report_names_a_new_zone_and_the_members_that_stay() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    assert!(init(dir, "a,b,c").expect_code(0).stderr.contains("had no cluster"));
    let report = init(dir, "a=eu,b,d").expect_code(0).stderr;
    for expected in ["changed the zone of a: copy mangrove.toml too, and restart", "kept c among the seeds"] {
        assert!(report.contains(expected) && !report.contains("had no cluster"), "{report}");
    }
    assert!(!init(dir, "a=eu").expect_code(0).stderr.contains("zone"));
}

#[test]
fn folder_that_looks_like_a_host_needs_its_path() {
    let temp_dir = tempfile::tempdir().unwrap();
    let init_in = |hosts, folder| run_in(temp_dir.path(), &["init", "--hosts", hosts, folder]);
    assert_fails(init_in("a.example", "b.example"), 2, "separate hosts with commas");
    assert_fails(init_in("10.0.0.1", "10.0.0.2"), 2, "write ./10.0.0.2");
    for folder in ["prod.cluster", "./b.example", "b.example"] {
        init_in("a.example", folder).expect_code(0);
    }
}

#[test]
fn new_cluster_has_a_catalogue_and_an_added_member_gets_that_of_the_others() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a").expect_code(0);
    assert_eq!(setting(dir, "a", "catalogue_prefix"), "services/");
    replace_in(&dir.join("cluster/a/mangrove.toml"), "catalogue_prefix = \"services/\"", "");
    init(dir, "b").expect_code(0);
    assert!(read_files(dir).values().all(|text| !text.contains("services/")));
}

#[test]
fn added_member_gets_the_shared_settings_and_the_redis_port_of_most_others() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a,b,c").expect_code(0);
    let lines = r#"history_prefix = ["app/", "prices/"]
redis_db0_prefix = "redis/0/"
redis_flush_all = true
redis = "10.0.0.1:6379"
require_data = true
join ="#;
    for host in ["b", "c"] {
        replace_in(&dir.join(format!("cluster/{host}/mangrove.toml")), "join =", lines);
    }
    init(dir, "d").expect_code(0);
    assert_eq!(
        ["history_prefix", "redis_db0_prefix", "redis_flush_all", "redis", "require_data"]
            .map(|key| setting(dir, "d", key)),
        ["app/,prices/", "redis/0/", "on", "0.0.0.0:6379", "off"]
    );
}

#[test]
fn client_env_works_with_windows_line_ends() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a").expect_code(0);
    replace_in(&dir.join("cluster/client.env"), "\n", "\r\n");
    for shell in ["sh", "bash"] {
        let script =
            r#". cluster/client.env; test -f "$MANGROVE_TOKEN_FILE"; printf %s "$MANGROVE_ENDPOINTS""#;
        let output = run(Command::new(shell).args(["-ec", script]).current_dir(dir), WAIT_TIMEOUT);
        assert_eq!(output.expect_code(0).stdout_text(), "https://a:7710");
    }
}

#[test]
fn client_env_works_after_a_byte_order_mark() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    init(dir, "a").expect_code(0);
    fs::write(dir.join("cluster/client.env"), format!("\u{feff}{}", read_files(dir)["client.env"])).unwrap();
    let script = r#". cluster/client.env; printf %s "$MANGROVE_ENDPOINTS""#;
    let output = run(Command::new("bash").args(["-c", script]).current_dir(dir), WAIT_TIMEOUT);
    assert_eq!(output.expect_code(0).stdout_text(), "https://a:7710");
}

/// Runs the manual's nightly export in a member's folder, with the shell and the environment of cron.
fn check_crontab_line(folder: &Path) {
    let line =
        include_str!("../../docs/operate/backup.md").lines().find_map(|line| line.strip_prefix("0 4 * * * "));
    let script = line
        .unwrap()
        .replace("/srv/a.example", "\"$FOLDER\"")
        .replace("/usr/local/bin/mangrove", "\"$PROGRAM\"");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).env_clear().env("PATH", "/usr/bin:/bin");
    run(shell.env("FOLDER", folder).env("PROGRAM", mangrove().get_program()), WAIT_TIMEOUT).expect_code(0);
    assert_eq!(folder.join("nightly").read_dir().unwrap().count(), 1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for several loopback addresses")]
fn moved_folders_form_a_cluster_and_one_file_connects_a_follower_and_an_agent() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let (dir, hosts) = (temp_dir.path(), ["127.0.0.2", "127.0.0.1"]);
    init(dir, &hosts.join(",")).expect_code(0);
    for host in hosts {
        for port in [":7710\"", ":7711\""] {
            let file = dir.join(format!("cluster/{host}/mangrove.toml"));
            replace_in(&file, port, &format!(":{}\"", ports.next_address().port()));
        }
    }
    init(dir, &hosts.join(",")).expect_code(0);
    let moved = dir.join("it's $moved");
    fs::rename(dir.join("cluster"), &moved).unwrap();
    let serve = |arguments: &[&str]| {
        ChildGuard(
            mangrove().args(["serve", "--log-level=error"]).args(arguments).current_dir(dir).spawn().unwrap(),
        )
    };
    let as_admin = |arguments: &str| {
        let mut shell = Command::new("bash");
        shell.args(["-ec", &format!(". \"$1\"/client.env; \"$0\" {arguments}")]);
        run(shell.arg(mangrove().get_program()).arg(&moved).current_dir(dir), WAIT_TIMEOUT)
    };
    let wait_for = |expected: &str, command: &dyn Fn() -> CommandOutput| {
        wait_until(expected, WAIT_TIMEOUT, || {
            let output = command();
            let text = output.stdout_text() + &output.stderr;
            if output.status.success() && text.contains(expected) { Ok(()) } else { Err(text) }
        });
    };
    let start_member = |host: &str| serve(&[&format!("--config=it's $moved/{host}/mangrove.toml")]);
    let _first = start_member(hosts[0]);
    assert_fails(as_admin("status --wait 1s"), 1, "not every node is ready after 1s; https://127.0.0.");
    let _second = start_member(hosts[1]);
    let status = as_admin("status --wait 1m").expect_code(0).stdout_text();
    assert!(status.contains("roots are equal"), "{status}");
    wait_for("", &|| as_admin("put greeting hello --w 2"));
    assert!(moved.join("127.0.0.1/data").is_dir());
    check_crontab_line(&moved.join(hosts[0]));

    // A private key in the CA's file must not reach the access file.
    as_admin("token new edge --follow --read --report --access-file edge --ca <(cat \"$1\"/ca.*)")
        .expect_code(0);
    assert_fails(as_admin("token rotate edge --overlap 0s --output edge"), 2, "use --access-file");
    assert_fails(as_admin("token rotate edge --output \"$1\"/secret"), 2, "holds a cluster secret");
    let text = fs::read_to_string(dir.join("edge")).unwrap();
    assert!(!text.contains("PRIVATE KEY") && !text.contains("mangrove-secret-"));
    assert_eq!(dir.join("edge").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let settings =
        parse_json(&run_in(dir, &["serve", "--follow-token-file=edge", "--print-config", "--json"]));
    let catalogue = settings.as_array().unwrap().iter().find(|row| row["key"] == "catalogue_prefix").unwrap();
    assert_eq!(catalogue["value"], "services/");
    fs::write(dir.join("pasted"), text.replace(' ', "\u{a0}")).unwrap();
    wait_for("hello", &|| run_in(dir, &["get", "greeting", "--token-file=pasted"]));
    let http = ports.next_address().to_string();
    let _follower = serve(&["--follow-token-file=edge", "--memory", "--http", &http]);
    wait_for("hello", &|| run_in(dir, &["get", "greeting", "--token-file=edge", "--endpoint", &http]));
    fs::create_dir(dir.join("web")).unwrap();
    fs::write(dir.join("web/file"), "first").unwrap();
    as_admin("bundle publish web web").expect_code(0);
    run_in(dir, &["bundle", "sync", "web", "srv", "--once", "--name=edge", "--token-file=edge"])
        .expect_code(0);
    assert_eq!(fs::read_to_string(dir.join("srv/current/file")).unwrap(), "first");

    fs::write(dir.join("cut"), &text[..text.len() - 10]).unwrap();
    assert_fails(run_in(dir, &["serve", "--follow-token-file=cut", "--http", &http]), 2, "may be truncated");
    assert_fails(run_in(dir, &["status", "--token-file=cut", "--endpoint", &http]), 2, "may be truncated");
}

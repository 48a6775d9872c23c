//! Collects the field paths of the `--json` output and the audit log, for comparison with a golden file.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

use jiff::Timestamp;
use model::{Context, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
use serde_json::{Deserializer, Value};
use storage::QuarantineWriter;

use crate::support::{
    ChildGuard, Cluster, WAIT_TIMEOUT, mangrove, operator_token, run, run_cli_with_token, wait_until,
};

/// The commands to run, in order. The text before `|` is also the command's label in the golden file. `$HOME`
/// is replaced with the test's temporary directory. `drill isolate` simulates a network partition.
const CLUSTER_COMMANDS: &[&str] = &[
    "put | new/a value --ttl 1h --if-none-match * --json",
    "edit | new/a --json",
    "get | new/a --json",
    "get --siblings | a/siblings --json",
    "list | --json",
    "list --long | a/ --json",
    "list --delimiter | / --json",
    "usage | --json",
    "batch | $HOME/batch",
    "delete --prefix | new/ --yes --json",
    "bundle publish | web $HOME/conf --json",
    "bundle sync | web $HOME/web --name shop-1 --once --json",
    "bundle status | web --json",
    "bundle list | web --json",
    "bundle list | --json",
    "status | --json",
    "members | --json",
    "followers list | --json",
    "followers wait | --json",
    "followers forget | --missing --json",
    "health | --json",
    "upgrade-check | --json",
    "verify | --json",
    "diff | n1 n2 --json",
    "export | $HOME/export --json",
    "export --verify | $HOME/export --json",
    "import | $HOME/export --json",
    "import | $HOME/consul --dry-run --json",
    "import | $HOME/etcd --dry-run --json",
    "repair | --peer n2 --json",
    "repairs | --json",
    "drill isolate | --node n3 --for 1s --json",
    "quarantine import | $HOME/quarantine --yes --json",
    "quota set | a/ 1GiB --json",
    "quota list | --json",
    "quota remove | a/ --json",
];

/// The commands that do not need a node.
const OFFLINE_COMMANDS: &[&str] = &[
    "quarantine list | $HOME/quarantine --json",
    "simulate | --seeds 0..1 --json",
    "bundle keygen | $HOME/key --json",
];

/// The contents of these fields depend on timing, so `FREEZE=1` must not record those of one run.
const TIMING_DEPENDENT_FIELDS: &[&str] = &["failures", "moving", "outcomes", "repair", "waits_for"];

/// Runs all commands and returns every field path, prefixed with the label of its source.
pub fn collect_field_paths(mut cluster: Cluster) -> BTreeSet<String> {
    let (temp_dir, mut lines) = (cluster.temp_dir().to_owned(), BTreeSet::new());
    fs::write(temp_dir.join("batch"), BATCH).unwrap();
    fs::write(temp_dir.join("consul"), r#"[{"key": "c", "flags": 1, "value": ""}]"#).unwrap();
    fs::write(temp_dir.join("etcd"), r#"{"kvs": [{"key": "ZQ==", "lease": 1}]}"#).unwrap();
    fs::create_dir(temp_dir.join("conf")).unwrap();
    fs::write(temp_dir.join("conf/file"), "").unwrap();
    fs::write(temp_dir.join("editor"), "echo more >> \"$1\"").unwrap();
    write_quarantine_file(&temp_dir.join("quarantine"), &cluster.nodes[0].view().cluster.unwrap());
    let endpoint =
        |cluster: &Cluster| vec!["--endpoint".to_owned(), format!("http://{}", cluster.api(0).address)];
    for spec in CLUSTER_COMMANDS {
        // `status` and several later commands compare members, so wait until the earlier writes have
        // replicated.
        if spec.starts_with("status") {
            cluster.wait_in_sync(Timestamp::now());
        }
        run_and_collect(spec, &temp_dir, &endpoint(&cluster), &mut lines);
    }
    OFFLINE_COMMANDS.iter().for_each(|spec| run_and_collect(spec, &temp_dir, &[], &mut lines));
    collect_from_watch(&cluster, &mut lines);

    // The `token` commands need a node that requires access tokens.
    cluster.nodes[2].stop();
    cluster.nodes[2].flags.push("--require-token".to_owned());
    cluster.nodes[2].start_and_wait();
    let admin_token = operator_token(&temp_dir.join("secret"));
    for arguments in [
        &["token", "new", "web", "--read", "a/", "--ttl", "1h", "--json"][..],
        &["token", "list", "--json"],
        &["token", "rotate", "web", "--json"],
    ] {
        let output = run_cli_with_token(&admin_token, cluster.api(2), arguments).expect_code(0);
        collect_from_json(&format!("mangrove {}", arguments[..2].join(" ")), &output.stdout, &mut lines);
    }

    cluster.nodes[2].stop();
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    ["evict | n3 --yes --json", "leave | --yes --json"]
        .iter()
        .for_each(|spec| run_and_collect(spec, &temp_dir, &endpoint(&cluster), &mut lines));
    // The node logs the repeats of its last import only as it exits.
    let log = wait_until("the repeats are logged", WAIT_TIMEOUT, || {
        let log = cluster.nodes[0].log();
        if log.contains("\"more\":") { Ok(log) } else { Err(log) }
    });
    let audit: String = log.lines().filter(|line| line.contains("\"audit\"")).collect();
    collect_from_json("the audit log", audit.as_bytes(), &mut lines);
    lines
}

const BATCH: &str = r#"{"op":"put","key":"new/b","text":"value","if_none_match":"*"}
{"op":"get","key":"new/b"}
{"op":"get","key":"a/none"}
{"op":"delete","key":"new/b"}
"#;

fn run_and_collect(spec: &str, temp_dir: &Path, extra_args: &[String], lines: &mut BTreeSet<String>) {
    let (name, rest) = spec.split_once(" | ").unwrap();
    let arguments = name.split(' ').chain(rest.split(' '));
    let arguments = arguments.map(|word| word.replace("$HOME", &temp_dir.display().to_string()));
    let editor = format!("sh {}", temp_dir.join("editor").display());
    let output = run(mangrove().args(arguments).args(extra_args).env("VISUAL", editor), WAIT_TIMEOUT);
    assert_eq!(output.code(), Some(0), "mangrove {spec}: {} {}", output.stdout_text(), output.stderr);
    collect_from_json(&format!("mangrove {name}"), &output.stdout, lines);
}

/// Collects the field paths from a sequence of JSON documents.
fn collect_from_json(source: &str, json: &[u8], lines: &mut BTreeSet<String>) {
    for document in Deserializer::from_slice(json).into_iter() {
        collect_from_value(source, &document.unwrap(), lines);
    }
}

/// Collects the paths of all fields in a value, including nested ones.
fn collect_from_value(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => {
            items.iter().for_each(|item| collect_from_value(&format!("{path}[]"), item, lines))
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                lines.insert(format!("{path}.{name}"));
                if !TIMING_DEPENDENT_FIELDS.contains(&name.as_str()) {
                    collect_from_value(&format!("{path}.{name}"), value, lines);
                }
            }
        }
        _ => {}
    }
}

/// Watches a key, writes it until an event arrives, and collects the event's field paths.
fn collect_from_watch(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let (api, path) = (cluster.api(0), cluster.temp_dir().join("watched"));
    let mut command = mangrove();
    command.args([
        "watch",
        "watched",
        "--values",
        "--json",
        "--endpoint",
        &format!("http://{}", api.address),
    ]);
    let _watcher = ChildGuard(command.stdout(File::create(&path).unwrap()).spawn().unwrap());
    let event = wait_until("the watch reports a change", WAIT_TIMEOUT, || {
        api.try_put("watched", "x")?;
        let event = fs::read_to_string(&path).unwrap();
        event.split_once('\n').map(|(line, _)| line.to_owned()).ok_or(event)
    });
    collect_from_json("mangrove watch", event.as_bytes(), lines);
}

/// Writes a quarantine file that contains one value.
fn write_quarantine_file(file: &Path, cluster: &str) {
    let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
    let mut entry = Entry::default();
    entry.write(&Context::default(), dot, Some(Sibling::new(dot, "value".into(), None, Expiry::NEVER)));
    let rows = [(Key::new("a/put-aside").unwrap(), entry)];
    QuarantineWriter::open(file, cluster.parse().unwrap()).unwrap().append(1, &rows).unwrap();
}

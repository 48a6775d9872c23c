//! The names in what commands print with `--json`, and in the audit log, as lines.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

use jiff::Timestamp;
use model::{Context, Dot, Entry, Expiry, Hlc, Key, Sibling, WriterId};
use serde_json::{Deserializer, Value};
use storage::QuarantineWriter;

use crate::support::{Cluster, Killed, SOON, by, mangrove, operators_token, run, until};

/// What is asked, in this order: in front of the `|` what names it here. `$HOME` is the folder of the test.
const ASKED: &[&str] = &[
    "put | new/a value --ttl 1h --json",
    "edit | new/a --json",
    "get | new/a --json",
    "get --siblings | a/siblings --json",
    "list | --json",
    "list --long | a/ --json",
    "list --delimiter | / --json",
    "batch | $HOME/batch",
    "delete --prefix | new/ --yes --json",
    "status | --json",
    "members | --json",
    "health | --json",
    "upgrade-check | --json",
    "verify | --json",
    "diff | n1 n2 --json",
    "export | $HOME/export --json",
    "export --verify | $HOME/export --json",
    "import | $HOME/export --json",
    "repair | --peer n2 --json",
    "repairs | --json",
    "drill isolate | --node n3 --for 1s --json",
    "quarantine import | $HOME/quarantine --yes --json",
];

/// What needs no node.
const ALONE: &[&str] = &["quarantine list | $HOME/quarantine --json", "simulate | --seeds 0..1 --json"];

/// All names, after what shows them.
pub fn lines(mut cluster: Cluster) -> BTreeSet<String> {
    let (home, mut lines) = (cluster.home().to_owned(), BTreeSet::new());
    fs::write(home.join("batch"), BATCH).unwrap();
    fs::write(home.join("editor"), "echo more >> \"$1\"").unwrap();
    put_aside(&home.join("quarantine"), &cluster.nodes[0].view().cluster.unwrap());
    let endpoint =
        |cluster: &Cluster| vec!["--endpoint".to_owned(), format!("http://{}", cluster.api(0).address)];
    for asked in ASKED {
        // What compares members is asked once they hold what was written before.
        if asked.starts_with("status") {
            cluster.wait_proven(Timestamp::now());
        }
        ask(asked, &home, &endpoint(&cluster), &mut lines);
    }
    ALONE.iter().for_each(|asked| ask(asked, &home, &[], &mut lines));
    watch(&cluster, &mut lines);

    // Access tokens are for nodes that ask for them.
    cluster.nodes[2].stop();
    cluster.nodes[2].flags.push("--require-token".to_owned());
    cluster.nodes[2].start_ready();
    let operator = operators_token(&home.join("secret"));
    for asked in
        [&["token", "new", "web", "--read", "a/", "--ttl", "1h", "--json"][..], &["token", "list", "--json"]]
    {
        let told = by(&operator, cluster.api(2), asked).expect(0);
        add(&format!("mangrove {}", asked[..2].join(" ")), &told.stdout, &mut lines);
    }

    cluster.nodes[2].kill9();
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    ["evict | n3 --yes --json", "leave | --yes --json"]
        .iter()
        .for_each(|asked| ask(asked, &home, &endpoint(&cluster), &mut lines));
    let log = cluster.nodes[0].log();
    let audit: String = log.lines().filter(|line| line.contains("\"audit\"")).collect();
    add("the audit log", audit.as_bytes(), &mut lines);
    lines
}

const BATCH: &str = r#"{"op":"put","key":"new/b","text":"value"}
{"op":"get","key":"new/b"}
{"op":"get","key":"a/none"}
{"op":"delete","key":"new/b"}
"#;

fn ask(asked: &str, home: &Path, more: &[String], lines: &mut BTreeSet<String>) {
    let (name, rest) = asked.split_once(" | ").unwrap();
    let words = name.split(' ').chain(rest.split(' '));
    let words = words.map(|word| word.replace("$HOME", &home.display().to_string()));
    let editor = format!("sh {}", home.join("editor").display());
    let ran = run(mangrove().args(words).args(more).env("VISUAL", editor), SOON);
    assert_eq!(ran.code(), Some(0), "mangrove {asked}: {} {}", ran.text(), ran.stderr);
    add(&format!("mangrove {name}"), &ran.stdout, lines);
}

/// One document or several.
fn add(whose: &str, json: &[u8], lines: &mut BTreeSet<String>) {
    for document in Deserializer::from_slice(json).into_iter() {
        names(whose, &document.unwrap(), lines);
    }
}

/// Every name, with those around it.
fn names(at: &str, value: &Value, lines: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| names(&format!("{at}[]"), item, lines)),
        Value::Object(fields) => {
            for (name, value) in fields {
                lines.insert(format!("{at}.{name}"));
                names(&format!("{at}.{name}"), value, lines);
            }
        }
        _ => {}
    }
}

/// Follows a key until something was told of it.
fn watch(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let (api, path) = (cluster.api(0), cluster.home().join("watched"));
    let mut command = mangrove();
    command.args([
        "watch",
        "watched",
        "--values",
        "--json",
        "--endpoint",
        &format!("http://{}", api.address),
    ]);
    let _watching = Killed(command.stdout(File::create(&path).unwrap()).spawn().unwrap());
    let told = until("a change is told", SOON, || {
        api.try_put("watched", "x")?;
        let told = fs::read_to_string(&path).unwrap();
        told.split_once('\n').map(|(line, _)| line.to_owned()).ok_or(told)
    });
    add("mangrove watch", told.as_bytes(), lines);
}

/// A value as a member that was behind puts it aside.
fn put_aside(file: &Path, cluster: &str) {
    let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
    let mut entry = Entry::default();
    entry.write(&Context::default(), dot, Some(Sibling::new(dot, "value".into(), None, Expiry::NEVER)));
    let rows = [(Key::new("a/put-aside").unwrap(), entry)];
    QuarantineWriter::open(file, cluster.parse().unwrap()).unwrap().append(1, &rows).unwrap();
}

//! Tests of importing quarantine files that come from another cluster or contain values that a node rejects.

use super::FLAGS;
use crate::support::{Cluster, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run};

#[test]
fn importing_quarantine_file_of_another_cluster_requires_force() {
    let cluster = Cluster::start(1, FLAGS);
    let api = cluster.api(0);
    let file = cluster.temp_dir().join("other");
    let dot = model::Dot { hlc: model::Hlc::new(1_700_000_000_000, 0), writer: model::WriterId(1) };
    let sibling = model::Sibling::new(dot, "elsewhere".into(), None, model::Expiry::NEVER);
    let mut entry = model::Entry::default();
    entry.write(&model::Context::default(), dot, Some(sibling));
    let row = (model::Key::new("k").unwrap(), entry);
    let other_cluster = model::ClusterId([7; 16]);
    storage::QuarantineWriter::open(&file, other_cluster).unwrap().append(1, &[row]).unwrap();
    let import = |extra_args: &[&str]| {
        let mut command = mangrove();
        command.args(["quarantine", "import", "--yes", "--json"]).arg(&file).args(extra_args);
        run(command.args(["--endpoint", &format!("http://{}", api.address)]), WAIT_TIMEOUT)
    };
    let rejection = import(&[]);
    assert!(rejection.stderr.contains(&other_cluster.to_string()), "{}", rejection.stderr);
    assert!(rejection.stderr.contains(&cluster.nodes[0].view().cluster.unwrap()), "{}", rejection.stderr);
    assert_fails(rejection, 2, "pass --force");
    assert_eq!(api.get_text("k"), None);
    assert_eq!(parse_json(&import(&["--force"]).expect_code(0))["brought"], 1);
    assert_eq!(api.get_text("k").as_deref(), Some("elsewhere"));
}

/// A rejected value must not block the values after it, either in the first import or in a retry.
#[test]
fn import_continues_after_rejected_value() {
    let mut flags = FLAGS.to_vec();
    flags.extend(["--value-bytes-max", "1KiB"]);
    let cluster = Cluster::start(1, &flags);
    let api = cluster.api(0);
    let file = cluster.temp_dir().join("large");
    let row = |key: &str, bytes: usize| {
        let dot = model::Dot { hlc: model::Hlc::new(1_700_000_000_000, 0), writer: model::WriterId(1) };
        let sibling = model::Sibling::new(dot, vec![b'v'; bytes].into(), None, model::Expiry::NEVER);
        let mut entry = model::Entry::default();
        entry.write(&model::Context::default(), dot, Some(sibling));
        (model::Key::new(key.to_owned()).unwrap(), entry)
    };
    let rows = [row("a", 1), row("large", 2_000), row("z", 2)];
    storage::QuarantineWriter::open(&file, model::ClusterId([7; 16])).unwrap().append(1, &rows).unwrap();
    let import = |extra_args: &[&str]| {
        let mut command = mangrove();
        command.args(["quarantine", "import", "--yes", "--force"]).arg(&file).args(extra_args);
        run(command.args(["--endpoint", &format!("http://{}", api.address)]), WAIT_TIMEOUT)
    };
    let output = import(&["--json"]);
    assert_eq!(output.code(), Some(1), "{}", output.stderr);
    assert!(
        output.stderr.contains("large was refused: This node limits values to 1024 bytes"),
        "{}",
        output.stderr
    );
    let report = parse_json(&output);
    assert_eq!((&report["brought"], &report["refused"]), (&2.into(), &1.into()), "{report}");
    assert!(report["values"][1]["why"].as_str().unwrap().contains("1024 bytes"), "{report}");
    assert_eq!((api.get_text("a").as_deref(), api.get_text("z").as_deref()), (Some("v"), Some("vv")));
    let repeated = import(&[]);
    let text = repeated.stdout_text();
    assert!(text.contains("0 values added, 2 already present, 0 expired, 1 refused"), "{text}");
    assert_eq!(repeated.code(), Some(1));
    assert!(repeated.stderr.contains("1 of 3 values were refused"), "{}", repeated.stderr);
}

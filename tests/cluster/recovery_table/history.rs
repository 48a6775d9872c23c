//! Applies faults to a member's history files alone. The member must start, write and delete as usual, must not present
//! an incomplete history as complete, and must record again once the fault has ended.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::Moment::{self, AtStart, WhileRunning};
use super::setup::{fill_disk, flip_bit};
use super::{Fault, check_all, value};
use crate::operations::history::{cli, column, delete, undo};
use crate::support::{
    Cluster, Node, SmallDisk, WAIT_TIMEOUT, parse_json, random_bytes, run, run_cli, wait_until,
};

fn check(case @ (fault, moment): (Fault, Moment), shim: &Path) {
    let Some(disk) = SmallDisk::with_size(8) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let mut cluster = Cluster::new(1, &["--history-prefix=*"]);
    let (api, switch, dir) = (cluster.api(0), cluster.temp_dir().join("switch"), disk.path().join("history"));
    let variable = match fault {
        Fault::DiskHung => "HANG_HISTORY",
        Fault::ClockAhead => "CLOCK_AHEAD",
        _ => "FAIL_HISTORY",
    };
    let start = |node: &mut Node| {
        let mut command = node.command();
        command.env("LD_PRELOAD", shim).env(variable, &switch).env("MANGROVE_HISTORY_RETENTION", "1h");
        node.start_with(command);
        node.wait_ready();
    };
    let set_fault = |is_active: bool| match (fault, is_active) {
        (Fault::DiskFull, true) => fill_disk(&dir.join("filler"), 0),
        (Fault::DiskFull, false) => fs::remove_file(dir.join("filler")).unwrap(),
        (Fault::FlippedBit, true) => flip_bit(&dir, &value(0)[..16]),
        (Fault::FlippedBit, false) => {}
        (Fault::DiskReadOnly, _) => {
            let options = if is_active { "remount,ro" } else { "remount,rw" };
            run(Command::new("mount").args(["-o", options]).arg(disk.path()), WAIT_TIMEOUT).expect_code(0);
        }
        (_, true) => fs::write(&switch, "").unwrap(),
        (_, false) => fs::remove_file(&switch).unwrap(),
    };
    let node = &mut cluster.nodes[0];
    start(node);
    fs::create_dir_all(dir.join("deletes"))
        .and_then(|()| fs::remove_dir_all(node.data_dir.join("history")))
        .and_then(|()| std::os::unix::fs::symlink(&dir, node.data_dir.join("history")))
        .unwrap();
    api.put("old/1", value(0));
    let old_id = delete(api, "old/");
    cli(api, "history old/1", 0);
    if moment == AtStart {
        node.stop();
    }
    set_fault(true);
    if moment == AtStart {
        start(node);
    }

    api.put("during/1", value(1));
    let can_write = matches!(fault, Fault::FlippedBit | Fault::ClockAhead);
    assert_eq!(
        cli(api, "delete --prefix during/ --yes", 0)["undo"]["unsaved"],
        u64::from(!can_write),
        "{case:?}"
    );
    assert_eq!(api.get_value("during/1"), None);
    cli(api, "history during/1", if fault == Fault::ClockAhead { 0 } else { 3 });
    if fault == Fault::DiskHung {
        // These writes overflow the queue.
        (0..8).for_each(|number| drop(api.put("large", random_bytes(number, 1_000_000))));
    }
    let lost = api.metric(r#"mangrove_history_lost_records_total{log="writes"}"#);
    assert_eq!(lost == 0.0, can_write, "{case:?}");

    set_fault(false);
    wait_until(format!("{case:?}: the member records again"), WAIT_TIMEOUT, || {
        api.put("after/1", jiff::Timestamp::now().to_string());
        let listing = api.fetch("/v1/history?key=after/1")?.json();
        column(&listing["changes"], "/action").first().map(drop).ok_or(listing.to_string())
    });
    assert_eq!(undo(api, &delete(api, "after/"), 0), [1, 0, 0], "{case:?}");
    let is_damaged = fault == Fault::FlippedBit;
    let lacks_removals = api.metric(r#"mangrove_history_lost_records_total{log="removals"}"#) > 0.0;
    assert_eq!(
        undo(api, &old_id, if is_damaged || lacks_removals { 3 } else { 0 })[0],
        u64::from(!is_damaged),
        "{case:?}"
    );
    let listing = parse_json(&run_cli(api, &["history", "old/1", "--json"]));
    assert_eq!(column(&listing["changes"], "/action").contains(&"write"), !is_damaged, "{case:?}");
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn faults_of_history_files_block_nothing() {
    let faults = [Fault::DiskFull, Fault::DiskHung, Fault::DiskFailing, Fault::FlippedBit, Fault::ClockAhead];
    let cases = faults.into_iter().flat_map(|fault| [(fault, WhileRunning), (fault, AtStart)]);
    check_all(cases.chain([(Fault::DiskReadOnly, AtStart)]).collect(), check);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn history_files_go_before_writes_are_refused() {
    let Some(disk) = SmallDisk::with_size(400) else {
        return println!("SKIPPED: cannot mount a small disk here");
    };
    let mut cluster = Cluster::new(1, &["--history-prefix=*", "--engine=sled", "--disk-kept-free=20MiB"]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all();
    let (api, node) = (cluster.api(0), &cluster.nodes[0]);
    for number in 0..25 {
        api.put("large", random_bytes(number, 1_000_000));
        api.fetch("/v1/history?key=none").unwrap();
    }
    let size = || api.metric(r#"mangrove_history_bytes{log="writes"}"#);
    assert!(size() > 45e6);
    node.pause();
    fill_disk(&disk.path().join("filler"), 15 << 20);
    node.resume();
    wait_until("the history shrinks", WAIT_TIMEOUT, || (size() < 25e6).then_some(()).ok_or_else(String::new));
    api.put("small", "v");
    assert!(!node.log().contains("the disk is nearly full"));
    assert_eq!(column(&cli(api, "history large --limit 1", 3)["members"], "/gaps/0/cause"), ["not-retained"]);
}

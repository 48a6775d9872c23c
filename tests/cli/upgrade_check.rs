//! Tests `mangrove upgrade-check`.

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, parse_json, run_cli, wait_until};

#[test]
fn upgrade_check_passes_only_while_all_members_serve() {
    let mut cluster = Cluster::start(3, FAST_REPAIR);
    cluster.api(0).put("a", "v");
    for index in 0..3 {
        let peer = cluster.api((index + 1) % 3);
        wait_until("upgrade-check passes", WAIT_TIMEOUT, || match run_cli(peer, &["upgrade-check"]) {
            output if output.code() == Some(0) => Ok(()),
            output => Err(output.stderr),
        });
        cluster.nodes[index].stop();
        let name = cluster.nodes[index].name.clone();
        assert_fails(run_cli(peer, &["upgrade-check"]), 1, &format!("{name} is unreachable"));
        cluster.nodes[index].start_and_wait();
    }
    wait_until("upgrade-check passes again", WAIT_TIMEOUT, || {
        match run_cli(cluster.api(0), &["upgrade-check", "--json"]) {
            output if output.code() == Some(0) => {
                let report = parse_json(&output);
                assert_eq!((&report["fit"], report["members"].as_array().unwrap().len()), (&true.into(), 3));
                assert_eq!(report["members"][0]["wire"][1], report["wire"]);
                Ok(())
            }
            output => Err(output.stdout_text()),
        }
    });
}

//! Tests of commands whose output is read with a long pause, as happens with a pager.

use std::io::Read;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use crate::support::{ChildGuard, Cluster, mangrove, run_cli};

/// A pause that exceeds the client's request timeout and the node's write and idle timeouts.
const READER_PAUSE: Duration = Duration::from_secs(35);

#[test]
fn commands_tolerate_slow_output_reader() {
    let cluster = Cluster::start(1, &["--connections-idle-max", "20s"]);
    let api = cluster.api(0);
    // The data spans several pages and does not fit into the socket buffers.
    for number in 0..24 {
        api.put(&format!("k{number}"), vec![b'v'; 1 << 20]);
    }
    let operations = cluster.temp_dir().join("operations");
    std::fs::write(&operations, "{\"op\":\"get\",\"key\":\"a-key-that-is-missing\"}\n".repeat(2_500))
        .unwrap();
    let commands: [&[&str]; 4] =
        [&["export", "-"], &["list", "--values"], &["get", "k0"], &["batch", operations.to_str().unwrap()]];
    let mut children = commands.map(|arguments| {
        let mut command = mangrove();
        command.args(arguments).args(["--endpoint", &api.address.to_string()]);
        let mut child = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        child.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        child
    });
    thread::sleep(READER_PAUSE);
    for (arguments, ChildGuard(child)) in commands.into_iter().zip(&mut children) {
        let remaining_bytes = std::io::copy(child.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap();
        let stderr = std::io::read_to_string(child.stderr.as_mut().unwrap()).unwrap();
        assert!(child.wait().unwrap().success(), "{arguments:?}: {stderr}");
        assert_eq!(
            1 + remaining_bytes,
            run_cli(api, arguments).expect_code(0).stdout.len() as u64,
            "{arguments:?}"
        );
    }
}

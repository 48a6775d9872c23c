//! Tests of commands whose output is read with a long pause, as happens with a pager.

use std::io::Read;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use crate::support::{ChildGuard, Cluster, mangrove, run_cli, with_timeout};

/// A pause that exceeds the client's request timeout and the node's write and idle timeouts.
const READER_PAUSE: Duration = Duration::from_secs(35);

#[test]
#[ignore = "large: .ci/run large runs it"]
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
    let children = commands.map(|arguments| {
        let mut command = mangrove();
        command.args(arguments).args(["--endpoint", &api.address.to_string()]);
        let mut child = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        let mut stdout = child.0.stdout.take().unwrap();
        (child, with_timeout(move || stdout.read_exact(&mut [0]).map(|()| stdout)).unwrap())
    });
    thread::sleep(READER_PAUSE);
    for (arguments, (mut child, mut stdout)) in commands.into_iter().zip(children) {
        let remaining_bytes = with_timeout(move || std::io::copy(&mut stdout, &mut std::io::sink())).unwrap();
        let status = child.wait_exit();
        let stderr = std::io::read_to_string(child.0.stderr.as_mut().unwrap()).unwrap();
        assert!(status.success(), "{arguments:?}: {stderr}");
        assert_eq!(
            1 + remaining_bytes,
            run_cli(api, arguments).expect_code(0).stdout.len() as u64,
            "{arguments:?}"
        );
    }
}

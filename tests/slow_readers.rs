//! Commands whose output is read with a long pause, as by a pager.

use std::io::Read;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use crate::support::{Cluster, Killed, ask, mangrove};

/// Longer than the client's request timeout, the node's write timeout, and the node's idle timeout here.
const PAUSE: Duration = Duration::from_secs(35);

#[test]
fn a_pause_of_the_reader_is_no_error() {
    let cluster = Cluster::start(1, &["--connections-idle-max", "20s"]);
    let api = cluster.api(0);
    // Several pages, and more than sockets buffer.
    for number in 0..24 {
        api.put(&format!("k{number}"), vec![b'v'; 1 << 20]);
    }
    let operations = cluster.home().join("operations");
    std::fs::write(&operations, "{\"op\":\"get\",\"key\":\"a-key-that-is-missing\"}\n".repeat(2_500))
        .unwrap();
    let commands: [&[&str]; 4] =
        [&["export", "-"], &["list", "--values"], &["get", "k0"], &["batch", operations.to_str().unwrap()]];
    let mut running = commands.map(|arguments| {
        let mut command = mangrove();
        command.args(arguments).args(["--endpoint", &api.address.to_string()]);
        let mut child = Killed(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        child.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        child
    });
    thread::sleep(PAUSE);
    for (arguments, Killed(child)) in commands.into_iter().zip(&mut running) {
        let rest = std::io::copy(child.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap();
        let errors = std::io::read_to_string(child.stderr.as_mut().unwrap()).unwrap();
        assert!(child.wait().unwrap().success(), "{arguments:?}: {errors}");
        assert_eq!(1 + rest, ask(api, arguments).expect(0).stdout.len() as u64, "{arguments:?}");
    }
}

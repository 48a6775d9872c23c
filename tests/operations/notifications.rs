//! Tests of the notifications that a node sends to its service manager.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use crate::support::{Cluster, FAST_REPAIR, Node, WAIT_TIMEOUT};

/// Receives the `sd_notify` messages that a node sends to `NOTIFY_SOCKET`.
struct MockServiceManager {
    socket: UnixDatagram,
    path: PathBuf,
}

impl MockServiceManager {
    fn new(temp_dir: &Path) -> Self {
        let path = temp_dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self { socket, path }
    }

    fn start(&self, node: &mut Node) {
        let mut command = node.command();
        command.env("NOTIFY_SOCKET", &self.path);
        node.start_with(command);
    }

    fn receive(&self) -> String {
        let mut bytes = [0; 4_096];
        let length = self.socket.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).trim().to_owned()
    }
}

#[test]
fn notifies_service_manager_of_start_status_and_stop() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let manager = MockServiceManager::new(cluster.temp_dir());
    let node = &mut cluster.nodes[0];
    manager.start(node);
    assert_eq!(manager.receive(), "READY=1");
    while manager.receive() != "STATUS=serves reads and writes" {}
    node.stop();
    while manager.receive() != "STOPPING=1" {}
    // The node extends the service manager's timeout, because a shutdown can take longer than that.
    while !manager.receive().starts_with("EXTEND_TIMEOUT_USEC=") {}
}

#[test]
fn notifies_service_manager_while_waiting_for_missing_data() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("k", "v");
    let (manager, moved_dir) = (MockServiceManager::new(cluster.temp_dir()), cluster.temp_dir().join("away"));
    let node = &mut cluster.nodes[0];
    node.stop();
    fs::rename(&node.data_dir, &moved_dir).unwrap();
    manager.start(node);
    let message = manager.receive();
    assert!(message.starts_with("STATUS=") && message.contains("what it held was not deleted"), "{message}");
    fs::rename(&moved_dir, &node.data_dir).unwrap();
    node.wait_ready();
    assert_eq!(node.api().get_text("k").as_deref(), Some("v"));
}

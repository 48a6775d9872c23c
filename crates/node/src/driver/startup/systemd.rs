//! What a service manager is told, where there is one: that the node has started, whether it serves, and that it stops.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::driver::state::NodeState;

/// The variable that names the manager's socket. The protocol is described in sd_notify(3).
const SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";
/// A manager that does not read its socket must not hold up the node.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the node looks at itself for the manager.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While it stops the manager is told that it goes on, and to wait for so much longer than it would.
const EXTEND_TIMEOUT_INTERVAL: Duration = Duration::from_secs(5);
const EXTEND_TIMEOUT_US: u32 = 30_000_000;
/// So often: a disk that hangs must not hold up the machine for ever.
const TIMEOUT_EXTENSIONS_MAX: u32 = 60;

/// Tells it until `draining`. The node counts as started once its ports are open: one that waits for others would be
/// ended after a while, and those that wait for it would go on waiting.
pub fn spawn_notifier(node_state: &Arc<NodeState>, draining: CancellationToken) {
    if std::env::var_os(SOCKET_ENV_VAR).is_none() {
        return;
    }
    let node_state = Arc::clone(node_state);
    tokio::spawn(async move {
        notify("READY=1");
        let mut last_state = String::new();
        loop {
            let state = node_state.not_ready_reason().unwrap_or_else(|| {
                serving_status(node_state.disk_space.check_available().is_ok()).to_owned()
            });
            if state != last_state {
                notify_status(&state);
                last_state = state;
            }
            if draining.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
                break;
            }
        }
        notify("STOPPING=1");
        drop(node_state);
        // Until the process ends.
        for _ in 0..TIMEOUT_EXTENSIONS_MAX {
            notify(&format!("EXTEND_TIMEOUT_USEC={EXTEND_TIMEOUT_US}"));
            tokio::time::sleep(EXTEND_TIMEOUT_INTERVAL).await;
        }
    });
}

/// Tells it what the node does or waits for, in one line.
pub fn notify_status(state: &str) {
    notify(&format!("STATUS={}", state.replace('\n', " ")));
}

fn serving_status(has_free_space: bool) -> &'static str {
    if has_free_space {
        "serves reads and writes"
    } else {
        "serves reads and deletes; the disk is nearly full"
    }
}

fn notify(state: &str) {
    let Some(socket) = std::env::var_os(SOCKET_ENV_VAR) else { return };
    if let Err(error) = send(&socket, state) {
        tracing::debug!(%error, "the service manager was not told");
    }
}

fn send(socket_name: &OsStr, state: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(format!("{state}\n").as_bytes(), &socket_address(socket_name)?).map(drop)
}

/// A name that begins with `@` is in Linux's abstract namespace. Any other is a path.
fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

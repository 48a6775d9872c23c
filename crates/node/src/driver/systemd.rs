//! What a service manager is told, where there is one: that the node has started, whether it serves, and that it stops.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::member::NodeState;

/// The variable that names the manager's socket. The protocol is described in sd_notify(3).
const SOCKET: &str = "NOTIFY_SOCKET";
/// A manager that does not read its socket must not hold up the node.
const SEND_TIME_MAX: Duration = Duration::from_secs(5);

/// How often the node looks at itself for the manager.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// While it stops the manager is told that it goes on, and to wait for so much longer than it would.
const STOPS_EVERY: Duration = Duration::from_secs(5);
const STOP_MORE_US: u32 = 30_000_000;
/// So often: a disk that hangs must not hold up the machine for ever.
const STOPS_TOLD_MAX: u32 = 60;

/// Tells it until `draining`. The node counts as started once its ports are open: one that waits for others would be
/// ended after a while, and those that wait for it would go on waiting.
pub fn follow(node_state: &Arc<NodeState>, draining: CancellationToken) {
    if std::env::var_os(SOCKET).is_none() {
        return;
    }
    let node_state = Arc::clone(node_state);
    tokio::spawn(async move {
        tell("READY=1");
        let mut told = String::new();
        loop {
            let state =
                node_state.why_not().unwrap_or_else(|| serves(node_state.space.room().is_ok()).to_owned());
            if state != told {
                status(&state);
                told = state;
            }
            if draining.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_none() {
                break;
            }
        }
        tell("STOPPING=1");
        drop(node_state);
        // Until the process ends.
        for _ in 0..STOPS_TOLD_MAX {
            tell(&format!("EXTEND_TIMEOUT_USEC={STOP_MORE_US}"));
            tokio::time::sleep(STOPS_EVERY).await;
        }
    });
}

/// Tells it what the node does or waits for, in one line.
pub fn status(state: &str) {
    tell(&format!("STATUS={}", state.replace('\n', " ")));
}

fn serves(has_room: bool) -> &'static str {
    if has_room { "serves reads and writes" } else { "serves reads and deletes; the disk is nearly full" }
}

fn tell(state: &str) {
    let Some(socket) = std::env::var_os(SOCKET) else { return };
    if let Err(error) = send(&socket, state) {
        tracing::debug!(%error, "the service manager was not told");
    }
}

fn send(to: &OsStr, state: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIME_MAX))?;
    socket.send_to_addr(format!("{state}\n").as_bytes(), &address(to)?).map(drop)
}

/// A name that begins with `@` is in Linux's abstract namespace. Any other is a path.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

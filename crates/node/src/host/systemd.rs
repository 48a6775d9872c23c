//! Reports startup, status and shutdown to a service manager such as systemd, if the node runs under one.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::tasks;

/// The environment variable that names the service manager's socket. See sd_notify(3) for the protocol.
const SOCKET_ENV_VAR: &str = "NOTIFY_SOCKET";
/// The timeout for sending a notification, so that a service manager that does not read its socket cannot
/// block the node.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the node checks whether its status has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node that is shutting down asks the service manager to extend the stop timeout.
const TIMEOUT_EXTENSION_INTERVAL: Duration = Duration::from_secs(5);
/// The additional time that each extension requests, in microseconds.
const TIMEOUT_EXTENSION_US: u32 = 30_000_000;
/// The number of extensions is limited, so that a hung disk cannot block the machine's shutdown forever.
const TIMEOUT_EXTENSIONS_MAX: u32 = 60;

/// Returns whether a service manager expects notifications from this process.
pub fn is_under_service_manager() -> bool {
    std::env::var_os(SOCKET_ENV_VAR).is_some()
}

/// Spawns a task that reports the node's status until `draining` is cancelled, and then reports the shutdown.
///
/// The node reports `READY=1` as soon as its ports are open, without waiting for its peers. If it waited, the
/// service manager could kill it when the start timeout expires, and peers that are waiting for this node
/// would never become ready either.
pub fn spawn_notifier(describe: impl Fn() -> String + Send + 'static, draining: CancellationToken) {
    if !is_under_service_manager() {
        return;
    }
    tasks::spawn(async move {
        notify("READY=1");
        let mut last_status = String::new();
        loop {
            let status = describe();
            if status != last_status {
                notify_status(&status);
                last_status = status;
            }
            if draining.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
                break;
            }
        }
        notify("STOPPING=1");
        drop(describe);
        // The process normally exits long before this loop ends.
        for _ in 0..TIMEOUT_EXTENSIONS_MAX {
            notify(&format!("EXTEND_TIMEOUT_USEC={TIMEOUT_EXTENSION_US}"));
            tokio::time::sleep(TIMEOUT_EXTENSION_INTERVAL).await;
        }
    });
}

/// Sends a one-line description of the node's current state to the service manager.
pub fn notify_status(status: &str) {
    notify(&format!("STATUS={}", status.replace('\n', " ")));
}

fn notify(message: &str) {
    let Some(socket) = std::env::var_os(SOCKET_ENV_VAR) else { return };
    if let Err(error) = send(&socket, message) {
        tracing::debug!(%error, "failed to notify the service manager");
    }
}

fn send(socket_name: &OsStr, message: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(format!("{message}\n").as_bytes(), &socket_address(socket_name)?).map(drop)
}

/// Parses a socket name. A name that starts with `@` is in Linux's abstract namespace, and any other name is
/// a path.
fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

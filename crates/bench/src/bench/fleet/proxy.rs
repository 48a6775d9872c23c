//! A TCP proxy between a follower and its member, which makes their link thin, flaky or silent.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

pub(super) const THIN_KBIT_PER_SECOND: u64 = 256;
const FLAKY_BYTES: usize = 70_000;
/// The proxy forwards this many bytes at a time. On a thin link, they take much longer than a tick of the timer.
const CHUNK_BYTES: usize = 4_000;

/// The state of the link. It applies to each direction of each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Healthy,
    /// Data passes at `THIN_KBIT_PER_SECOND`.
    Thin,
    /// A connection is closed once it has carried `FLAKY_BYTES`.
    Flaky,
    /// Data is dropped. A connection that has lost data stays silent, as if a firewall had forgotten it.
    Silent,
}

/// Dropping the proxy closes its port and its connections.
pub(super) struct Proxy {
    pub(super) url: String,
    link: watch::Sender<Link>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(super) async fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let (link, receiver) = watch::channel(Link::Healthy);
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(connect(client, server, receiver.clone()));
            }
        });
        Ok(Self { url, link, task })
    }

    pub(super) fn set(&self, link: Link) {
        self.link.send_replace(link);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connect(mut client: TcpStream, server: SocketAddr, link: watch::Receiver<Link>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let is_silent = tokio::select! {
        result = forward(from_client, to_server, &link) => result?,
        result = forward(from_server, to_client, &link) => result?,
    };
    if is_silent {
        // Neither side learns that the other has closed the connection.
        let discard =
            async |mut socket: TcpStream| tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
        let _ = tokio::join!(discard(client), discard(server));
    }
    Ok(())
}

/// Forwards one direction. Returns true if the connection falls silent, and false if it must be closed.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    link: &watch::Receiver<Link>,
) -> io::Result<bool> {
    let (mut chunk, mut total_bytes) = (Vec::with_capacity(CHUNK_BYTES), 0);
    while from.read_buf(&mut chunk).await? > 0 {
        total_bytes += chunk.len();
        let link = *link.borrow();
        match link {
            Link::Silent => return Ok(true),
            Link::Flaky if total_bytes > FLAKY_BYTES => break,
            Link::Thin => {
                sleep(Duration::from_micros(chunk.len() as u64 * 8_000 / THIN_KBIT_PER_SECOND)).await
            }
            Link::Healthy | Link::Flaky => {}
        }
        to.write_all(&chunk).await?;
        chunk.clear();
    }
    Ok(false)
}

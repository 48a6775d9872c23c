//! A node whose service is in memory, and what tests ask of it.

pub mod log;
pub mod manual;

use std::net::SocketAddr;
use std::sync::Arc;

use http_api::{RouterOptions, ServeOptions};
use model::Key;
use test_support::fake::FakeService;
pub use test_support::ports::unused_address;
use tokio::net::TcpListener;

pub struct FakeNode {
    pub fake: Arc<FakeService>,
    pub address: SocketAddr,
}

pub async fn start_node() -> FakeNode {
    start_node_with(RouterOptions::default(), ServeOptions::default()).await
}

pub async fn start_node_with(router_options: RouterOptions, serve_options: ServeOptions) -> FakeNode {
    let fake = Arc::new(FakeService::default());
    let router = http_api::router(fake.unauthenticated_handle(), router_options);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(http_api::serve(listener, router, serve_options, std::future::pending()));
    FakeNode { fake, address }
}

pub fn key(bytes: impl AsRef<[u8]>) -> Key {
    Key::new(bytes.as_ref().to_vec()).unwrap()
}

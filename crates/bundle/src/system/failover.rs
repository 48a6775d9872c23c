//! The publisher's store, which moves to another member after a transient error. The publisher repeats the request.
//!
//! The client does not do this itself, because it knows only the given endpoints, and never repeats a write that may have
//! been stored. Parts and records are immutable, so they may be stored twice.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use client::chooser::{Attempt, Chooser, Plan, Verdict};
use client::{Client, ClusterId, HowMany};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::members::Member;
use super::remote::Remote;
use crate::index::Fields;
use crate::publisher::{RequestError, Store};
use crate::record::RevisionId;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Failover<F> {
    remote: RefCell<Remote>,
    list_members: F,
    /// The cluster, and the clients that may lead to it. The first one has the user's endpoints.
    candidates: OnceCell<(ClusterId, Vec<Client>, Chooser)>,
    has_failed: Cell<bool>,
}

async fn cluster_of(client: &Client) -> Option<ClusterId> {
    timeout(PROBE_TIMEOUT, client.cluster()).await.ok()?.ok()?.cluster
}

impl<F: AsyncFn() -> Option<Vec<Member>>> Failover<F> {
    pub fn new(remote: Remote, list_members: F) -> Self {
        Self { remote: remote.into(), list_members, candidates: OnceCell::new(), has_failed: false.into() }
    }

    /// Learns the addresses of the members, which is possible only while an endpoint responds.
    pub async fn discover(&self) {
        let list = async || {
            let given = self.remote.borrow().client.clone();
            let (cluster, needs_tls) = (cluster_of(&given).await?, given.is_secure());
            let others = (self.list_members)().await?.into_iter().flat_map(|member| member.clients);
            let others = others.filter(|client| client.is_secure() || !needs_tls);
            let clients: Vec<_> = [given].into_iter().chain(others).collect();
            let chooser = Chooser::new(clients.len());
            Some((cluster, clients, chooser))
        };
        let _ = self.candidates.get_or_try_init(async || list().await.ok_or(())).await;
    }

    async fn move_on(&self) {
        self.discover().await;
        let Some((cluster, clients, chooser)) = self.candidates.get() else { return };
        chooser.leave(chooser.current());
        // From this machine, an advertised address may lead to another cluster.
        let verify = |Attempt { index, .. }| async move {
            match clients.get(index) {
                Some(client) if cluster_of(client).await == Some(*cluster) => Verdict::Answered(client),
                _ => Verdict::TryNext(()),
            }
        };
        // A member that is cut off refuses a request for a quorum anyway.
        let plan = Plan { probe: None, hedge_delay: None, failures_max: clients.len() };
        if let Ok(client) = chooser.send(plan, verify, |_, verdict| std::future::ready(verdict)).await {
            self.remote.borrow_mut().client = client.clone();
        }
    }

    async fn request<T>(
        &self,
        send: impl AsyncFnOnce(Remote) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        // Without a quorum, the parts and the record could end up on different sides of a partition.
        if self.has_failed.get() && self.uses_quorum() {
            self.move_on().await;
        }
        let remote = self.remote.borrow().clone();
        let result = send(remote).await;
        self.has_failed.set(result.as_ref().is_err_and(|error| error.is_transient));
        result
    }
}

impl<F: AsyncFn() -> Option<Vec<Member>>> Store for Failover<F> {
    fn uses_quorum(&self) -> bool {
        self.remote.borrow().uses_quorum()
    }

    fn require_only_majority(&self) {
        self.remote.borrow_mut().level = HowMany::Quorum;
    }

    async fn read_index(&self) -> Result<Fields, RequestError> {
        self.request(async |remote| remote.read_index().await).await
    }

    async fn read_part(&self, id: RevisionId, number: usize) -> Result<Bytes, RequestError> {
        self.request(async |remote| remote.read_part(id, number).await).await
    }

    async fn write_part(&self, id: RevisionId, number: usize, bytes: &[u8]) -> Result<(), RequestError> {
        self.request(async |remote| remote.write_part(id, number, bytes).await).await
    }

    async fn write_record(&self, field: &str, value: &str) -> Result<(), RequestError> {
        self.request(async |remote| remote.write_record(field, value).await).await
    }

    async fn write_record_unless(
        &self,
        field: &str,
        value: &str,
        find_rival: impl Fn(&Fields) -> Option<RevisionId>,
    ) -> Result<Option<RevisionId>, RequestError> {
        self.request(async |remote| remote.write_record_unless(field, value, find_rival).await).await
    }

    async fn prune(
        &self,
        fields: &[Bytes],
        cutoff: RevisionId,
        spared: Option<RevisionId>,
    ) -> Result<(), RequestError> {
        self.request(async |remote| remote.prune(fields, cutoff, spared).await).await
    }
}

//! Simulated client reads: local reads, quorum reads, and reads with a context token (a signed record of the
//! writes that the client has seen). A read with a token must reflect all writes in that token.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::{Event, QuorumRead, ReplyId, TimeSource};
use model::{ClientContext, Contents, Dot, Entry, HowMany, Key, SiblingSelection, context_token};
use requests::coordinator::Visibility;
use requests::reads::{ReadCoordinator, ReadPlan};

use crate::client::{OpRequest, OpResult, ReceivedContextToken, no_member_running, request_timeout};
use crate::digest_reads::PendingDigestRead;
use crate::host::{HostId, Member};
use crate::quorum::PendingOp;
use crate::world::World;

/// A read that is waiting for other members.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(crate) key: Key,
    all_siblings: bool,
    /// The context from the client's context token, if it sent one.
    pub(crate) client_context: Option<ClientContext>,
    /// The writes that the response must reflect.
    pub(crate) expectation: crate::checks::ReadExpectation,
    /// The state of the fast path, which compares only the digests of the members' entries.
    pub(crate) digest_read: Option<PendingDigestRead>,
    /// The parameters of the slow path (the *full read*), or `None` once the full read has started.
    pub(crate) unstarted_full_read: Option<FullRead>,
}

/// The parameters of a read that the protocol core performs by fetching and merging the members' entries.
#[derive(Debug)]
pub(crate) struct FullRead {
    /// The consistency level: how many members must respond.
    quorum: HowMany,
    deadline: Duration,
}

impl World {
    /// Reads a key from the node's local store. Returns only the winning value unless `all_siblings` is set.
    pub fn get(&mut self, host: HostId, key: &Key, all_siblings: bool) -> OpResult {
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ false) {
            return OpResult::Refused(reason);
        }
        self.check_caught_up(host, key);
        let Some(member) = self.hosts.get(&host).and_then(|sim_host| sim_host.member()) else {
            return no_member_running();
        };
        match member.store.get(key) {
            Ok(stored_entry) => self.build_read_result(host, key, stored_entry.as_ref(), all_siblings),
            Err(error) => OpResult::Refused(error.to_string()),
        }
    }

    /// Reads a key with a context token or request options.
    pub fn get_with_options(&mut self, request: OpRequest<'_>, all_siblings: bool) -> OpResult {
        let OpRequest { host, key, context_token: token, options } = request;
        self.stats.requests += 1;
        if let Some(reason) = self.refusal_reason(host, /* is_write */ false) {
            return OpResult::Refused(reason);
        }
        let required_members = match self.required_members(host, options) {
            Ok(required_members) => required_members,
            Err(error) => return OpResult::RequirementUnmet(error.to_string()),
        };
        let Some(member) = self.hosts.get(&host).and_then(|sim_host| sim_host.member()) else {
            return no_member_running();
        };
        let verify_token = |token: &ReceivedContextToken| {
            context_token::verify(&member.context_token_key, &member.cluster, key, &token.encoded)
        };
        let client_context = match token.map(verify_token).transpose() {
            Ok(client_context) => client_context,
            Err(error) => return OpResult::Refused(error.to_string()),
        };
        let stored_entry = match member.store.get(key) {
            Ok(stored_entry) => stored_entry,
            Err(error) => return OpResult::Refused(error.to_string()),
        };
        // The watermark is the time up to which every member has every write.
        let watermark = member.status.as_ref().map(|status| status.gc.watermark).unwrap_or_default();
        let coordinator = self.read_coordinator(host, member);
        let plan =
            coordinator.plan(stored_entry.as_ref(), client_context.as_ref(), watermark, required_members);
        if plan == ReadPlan::Local {
            return self.check_freshness_and_respond(
                host,
                key,
                client_context.as_ref(),
                stored_entry.as_ref(),
                all_siblings,
            );
        }
        let expectation = self.read_expectation(host, key, required_members);
        let full_read = FullRead {
            quorum: options.map_or(HowMany::ONE, |options| options.quorum),
            deadline: self.now + request_timeout(options),
        };
        let reply = self.register_pending_op(PendingOp::Read(Box::new(PendingRead {
            key: key.clone(),
            all_siblings,
            client_context,
            expectation,
            digest_read: None,
            unstarted_full_read: Some(full_read),
        })));
        if plan == ReadPlan::Quorum && !self.disable_digest_reads {
            self.start_digest_read(host, reply, required_members, stored_entry);
        } else {
            self.start_full_read(host, reply);
        }
        OpResult::Pending
    }

    /// Starts the full read for the pending read with the ID `reply`, unless it has already started.
    pub(crate) fn start_full_read(&mut self, host: HostId, reply: ReplyId) {
        let now = self.now;
        let Some(read) = self.pending_read_mut(reply) else { return };
        let Some(FullRead { quorum, deadline }) = read.unstarted_full_read.take() else { return };
        let request = QuorumRead {
            reply,
            key: read.key.clone(),
            client_context: read.client_context.clone(),
            quorum,
            timeout: deadline.saturating_sub(now),
            trace: None,
        };
        self.schedule_core_event(host, Event::QuorumRead(Box::new(request)));
    }

    /// Runs the invariant checks for a read that enough members have responded to, and completes the read.
    pub(crate) fn complete_quorum_read(
        &mut self,
        host: HostId,
        pending: PendingRead,
        stored_entry: Option<&Entry>,
    ) {
        let PendingRead { key, all_siblings, client_context, expectation, .. } = pending;
        self.check_quorum_read(host, &key, &expectation, stored_entry);
        let result =
            self.check_freshness_and_respond(host, &key, client_context.as_ref(), stored_entry, all_siblings);
        self.trace.log(self.now, || format!("client read of {key} at {host}: {result}"));
        if let OpResult::Read(_, Some(token)) = result {
            self.remember_context_token(token);
        }
    }

    /// Builds the response, and records an invariant violation if `stored_entry` is too old for the client.
    fn check_freshness_and_respond(
        &mut self,
        host: HostId,
        key: &Key,
        client_context: Option<&ClientContext>,
        stored_entry: Option<&Entry>,
        all_siblings: bool,
    ) -> OpResult {
        self.check_caught_up(host, key);
        if let Some(client_context) = client_context {
            self.check_monotonic_read(host, key, client_context, stored_entry);
        }
        self.build_read_result(host, key, stored_entry, all_siblings)
    }

    /// Returns the time that the host's node uses to decide whether a value has expired. It depends on the
    /// node's clock and on the *expiry horizon*, the time up to which expired values can be removed.
    pub(crate) fn expiry_now_ms(&self, host: HostId) -> u64 {
        let Some(host) = self.hosts.get(&host) else { return 0 };
        let Some(member) = host.member() else { return host.wall_clock.unix_ms(self.now) };
        let now = member.now(self.now, &host.wall_clock);
        member.clock.read_expiry_clock(member.store.gc_bounds().horizon, now, self.core_config.rules).now_ms
    }

    /// Returns which values the clients of a host see now.
    pub(crate) fn visibility(&self, host: HostId) -> Visibility {
        Visibility { now_ms: self.expiry_now_ms(host), adoption: self.core_config.rules.ttl_adoption() }
    }

    fn build_read_result(
        &self,
        host: HostId,
        key: &Key,
        stored_entry: Option<&Entry>,
        all_siblings: bool,
    ) -> OpResult {
        let Some(member) = self.hosts.get(&host).and_then(|sim_host| sim_host.member()) else {
            return no_member_running();
        };
        let Some(entry) = stored_entry else { return OpResult::Read(Vec::new(), None) };
        let selection = if all_siblings { SiblingSelection::All } else { SiblingSelection::Winner };
        let outcome = self.read_coordinator(host, member).select(entry, selection, membership_hash(member));
        let dots = outcome.siblings.iter().map(|value| value.dot).collect();
        let token =
            outcome.client_context.map(|context| mint_context_token(member, key, entry, &context, dots));
        // Simulated clients list values from oldest to newest.
        OpResult::Read(outcome.siblings.iter().rev().map(|value| to_text(&value.contents)).collect(), token)
    }

    fn read_coordinator(&self, host: HostId, member: &Member) -> ReadCoordinator {
        let horizon = member.store.gc_bounds().horizon;
        ReadCoordinator { visibility: self.visibility(host), horizon, rules: self.core_config.rules }
    }
}

/// Renders a value. A collection becomes its names, separated by commas.
fn to_text(contents: &Contents) -> Bytes {
    let join = |names: Vec<&[u8]>| names.join(&b',').into();
    match contents {
        Contents::Plain { bytes, .. } => bytes.clone(),
        Contents::Counter(number) => number.to_string().into(),
        Contents::Hash(fields) => join(fields.keys().map(Bytes::as_ref).collect()),
        Contents::Set(elements) => join(elements.iter().map(Bytes::as_ref).collect()),
    }
}

pub(crate) fn membership_hash(member: &Member) -> u64 {
    member.status.as_ref().map(|status| status.membership_version.short_hash()).unwrap_or_default()
}

/// Creates the context token for a client that read `entry`. `returned_dots` holds the dots (write IDs) of
/// the siblings that the client received.
pub(crate) fn mint_context_token(
    member: &Member,
    key: &Key,
    entry: &Entry,
    client_context: &ClientContext,
    returned_dots: BTreeSet<Dot>,
) -> ReceivedContextToken {
    let encoded = context_token::mint(&member.context_token_key, &member.cluster, key, client_context);
    let etags = entry.siblings().iter().filter(|sibling| returned_dots.contains(&sibling.dot()));
    let etags = etags.map(|sibling| sibling.etag()).collect();
    ReceivedContextToken {
        key: key.clone(),
        encoded,
        cluster: member.cluster,
        returned_dots,
        etags,
        is_partial: client_context.is_partial(),
    }
}

//! Simulated client writes, and the request and result types that all clients use. Reads are in the `reads`
//! module.
//!
//! A client can write at any node, with or without a context token (a signed record of the writes to a key
//! that the client has seen).
//!
//! A *dot* identifies a write in the replicated data. A *write ID* is only the simulator's serial number for
//! a write request. *Siblings* are the concurrent values of a key. The *plan* is the list of requests and
//! faults for a simulation run. The *ledger* is the simulator's own record of all writes, against which it
//! checks the nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::{ServingState, Status};
use model::{ClientContext, ClusterId, Dot, Entry, Expiry, Hash, HowMany, Key, Preconditions, Sibling, Tags};
use requests::context_tokens::context_after_write;
use requests::plain_write::PlainWrite;
use requests::{AccessKind, WriteOp, serving_snapshot};
use storage::UpdateOutcome;

use crate::decisions::DecidedOp;
use crate::exemption::Exemption;
use crate::host::HostId;
use crate::ledger::{Author, ClientDelete, LedgerWrite, sibling_fields};
use crate::reads::{membership_hash, mint_context_token};
use crate::typed::TypedOp;
use crate::world::World;
use crate::writes::Change;

/// The number of recent context tokens that the simulated clients retain.
const CONTEXT_TOKENS_MAX: usize = 16;
/// The log shows only this many trailing bytes of a value.
const VALUE_SUFFIX_BYTES: usize = 12;

/// A client request in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The host that receives the request.
    pub host: HostId,
    /// The `n` in the key `k{n}`. A request with a context token uses the token's key instead.
    pub key_number: u16,
    /// The operation to perform.
    pub kind: OpKind,
    /// Selects one of the context tokens that the clients received earlier, where 0 is the most recent. A
    /// read without options does not send the token.
    pub context_token_index: Option<u8>,
    /// The quorum, timeout and condition. With `None`, the node responds without waiting for other members.
    pub options: Option<RequestOptions>,
}

/// The operation of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Writes the given number, formatted in decimal, as the value.
    Put(u64),
    /// Like `Put`, with a time to live.
    PutWithTtl(u64, Duration),
    /// Like `Put`, but enlarges the value with leading zeros. The second field is the number of zeros.
    PutLarge(u64, u32),
    /// Writes consecutive numbers to several keys from `k0` on, in one transaction. The second field is the number of keys.
    PutBatch(u64, u16),
    /// Deletes the key.
    Delete,
    /// Reads the sibling with the greatest dot.
    Get,
    /// Reads all siblings.
    GetAll,
    /// Writes to a counter, hash or set, or updates a TTL.
    Typed(TypedOp),
    /// A request that a majority decides.
    Decided(DecidedOp),
    /// Sets the quota of a prefix in bytes, or removes it. The request's key and options are ignored.
    ChangeQuota(&'static str, Option<u64>),
}

/// A context token that a client has received, together with details of the response that contained it.
#[derive(Clone, Debug)]
pub struct ReceivedContextToken {
    pub(crate) key: Key,
    pub(crate) encoded: String,
    pub(crate) cluster: ClusterId,
    /// The dots of the siblings in the response.
    pub(crate) returned_dots: BTreeSet<Dot>,
    /// The entity tags of those siblings.
    pub(crate) etags: Vec<String>,
    /// Whether the key had further siblings.
    pub(crate) is_partial: bool,
}

/// The parameters that reads and writes have in common.
#[derive(Clone, Copy, Debug)]
pub struct OpRequest<'a> {
    /// The host that receives the request.
    pub host: HostId,
    /// The key to read or write.
    pub key: &'a Key,
    /// The client's context token for the key.
    pub context_token: Option<&'a ReceivedContextToken>,
    /// The quorum, timeout and condition.
    pub options: Option<RequestOptions>,
}

/// The result of a client request.
#[derive(Clone, Debug)]
pub enum OpResult {
    /// The request was refused for the given reason (HTTP 400, 409, 413 or 503).
    Refused(String),
    /// The values that a read returned, and the context token that came with them.
    Read(Vec<Bytes>, Option<ReceivedContextToken>),
    /// The write was applied, and will be acknowledged once it is durable. Contains the write's dot, or
    /// `None` if a delete recorded no dot, usually because it had nothing to remove.
    Written(Option<Dot>),
    /// Too few members are available (HTTP 503), or a precondition failed (HTTP 412). Nothing was stored.
    RequirementUnmet(String),
    /// The request is waiting for other members.
    Pending,
}

impl fmt::Display for OpResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason) => write!(f, "refused: {reason}"),
            Self::RequirementUnmet(reason) => write!(f, "requirement not met: {reason}"),
            Self::Read(values, _) => {
                let suffixes =
                    values.iter().map(|value| value.slice(value.len().saturating_sub(VALUE_SUFFIX_BYTES)..));
                write!(
                    f,
                    "read {:?}",
                    suffixes.map(|suffix| String::from_utf8_lossy(&suffix).into_owned()).collect::<Vec<_>>()
                )
            }
            Self::Written(Some(dot)) => write!(f, "written {dot}"),
            Self::Written(None) => write!(f, "nothing to write"),
            Self::Pending => write!(f, "waiting for other members"),
        }
    }
}

/// Returns the key `k{key_number}`.
pub fn key(key_number: u16) -> Key {
    // The string is short and not empty, so it is always a valid key.
    Key::new(format!("k{key_number}"))
        .unwrap_or_else(|_| unreachable!("`k` followed by digits is a valid key"))
}

impl World {
    /// Executes a request from the plan.
    pub(crate) fn execute_op(&mut self, op: Op) {
        let token_count = self.context_tokens.len();
        let token_index = op
            .context_token_index
            .filter(|_| token_count > 0)
            .map(|age| token_count - 1 - usize::from(age) % token_count);
        let context_token = token_index.and_then(|index| self.context_tokens.get(index).cloned());
        let key = context_token
            .as_ref()
            .map_or_else(|| key(op.key_number), |context_token| context_token.key.clone());
        let request = OpRequest {
            host: op.host,
            key: &key,
            context_token: context_token.as_ref(),
            options: op.options,
        };
        let all_siblings = op.kind == OpKind::GetAll;
        let result = match op.kind {
            OpKind::Decided(op) => {
                self.decide(request, op).map_or_else(|refusal| *refusal, |_| OpResult::Pending)
            }
            OpKind::ChangeQuota(prefix, limit_bytes) => self.change_quota(op.host, prefix, limit_bytes),
            OpKind::Get | OpKind::GetAll if op.options.is_some() => {
                self.get_with_options(request, all_siblings)
            }
            OpKind::Get | OpKind::GetAll => self.get(op.host, &key, all_siblings),
            kind => {
                if kind == OpKind::Delete {
                    self.check_caught_up(op.host, &key);
                }
                self.start_write(request, Some(kind), changes_of(kind, &key))
            }
        };
        self.trace.log(self.now, || format!("client {op:?} {key}: {result}"));
        if let OpResult::Read(_, Some(context_token)) = result {
            self.remember_context_token(context_token);
        }
    }

    pub(crate) fn remember_context_token(&mut self, context_token: ReceivedContextToken) {
        if context_token.is_partial && !self.retain_context_tokens_from_writes {
            return;
        }
        self.context_tokens.push(context_token);
        if self.context_tokens.len() > CONTEXT_TOKENS_MAX {
            self.context_tokens.remove(0);
        }
    }

    pub(crate) fn accepts_writes(&self, host: HostId) -> bool {
        self.refusal_reason(host, /* is_write */ true).is_none()
    }

    /// Returns the reason why the node refuses client requests, if it does. Mirrors the production service.
    pub(crate) fn refusal_reason(&self, host: HostId, is_write: bool) -> Option<String> {
        let responsive_host = self.hosts.get(&host).filter(|h| h.paused_until <= self.now);
        let Some(member) = responsive_host.and_then(|h| h.member()) else {
            return Some("no member is running on the host".into());
        };
        let access_kind = if is_write { AccessKind::Write } else { AccessKind::Read };
        match member.status.as_deref() {
            None => Some("starting".into()),
            // A real node would accept the request, and its store would then reject the write.
            Some(Status { serving: ServingState::StoreFailed(reason), .. }) if is_write => {
                Some(reason.clone())
            }
            Some(status) if serving_snapshot(status, access_kind, self.core_config.rules).is_some() => None,
            Some(Status { serving, .. }) => Some(format!("{serving:?}")),
        }
    }

    /// Writes a value.
    pub fn put(
        &mut self,
        host: HostId,
        key: &Key,
        value: Bytes,
        context_token: Option<&ReceivedContextToken>,
    ) -> OpResult {
        self.put_with_ttl(host, key, value, None, context_token)
    }

    /// Writes a value with an optional time to live.
    pub fn put_with_ttl(
        &mut self,
        host: HostId,
        key: &Key,
        value: Bytes,
        ttl: Option<Duration>,
        context_token: Option<&ReceivedContextToken>,
    ) -> OpResult {
        self.put_with_options(OpRequest { host, key, context_token, options: None }, value, ttl)
    }

    /// Writes a value with request options.
    pub fn put_with_options(
        &mut self,
        request: OpRequest<'_>,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> OpResult {
        self.start_write(request, None, vec![(request.key.clone(), put(value, ttl))])
    }

    /// Deletes a key.
    pub fn delete(
        &mut self,
        host: HostId,
        key: &Key,
        context_token: Option<&ReceivedContextToken>,
    ) -> OpResult {
        self.delete_with_options(OpRequest { host, key, context_token, options: None })
    }

    /// Deletes a key with request options.
    pub fn delete_with_options(&mut self, request: OpRequest<'_>) -> OpResult {
        // If all other members had a write to this key when the node started, the node must have it by now.
        self.check_caught_up(request.host, request.key);
        self.start_write(request, None, vec![(request.key.clone(), Change::Plain(WriteOp::Delete))])
    }

    /// Returns the context token of the response to a put or a delete, if the clients keep those.
    pub(crate) fn token_after_write(
        &self,
        host: HostId,
        key: &Key,
        op: &WriteOp,
        dot: Dot,
        entry: &Entry,
    ) -> Option<ReceivedContextToken> {
        // A real client never gets a token for a reserved key, such as a quota.
        if !self.retain_context_tokens_from_writes || key.is_reserved() {
            return None;
        }
        // The client knows only the sibling that it has just put.
        let own_dots = if let WriteOp::Put { .. } = op { vec![dot] } else { Vec::new() };
        let member = self.hosts.get(&host)?.member()?;
        let context = context_after_write(entry, &own_dots, membership_hash(member))?;
        Some(mint_context_token(member, key, entry, &context, own_dots.into_iter().collect()))
    }

    /// Records a put or a delete in the ledger, and runs the checks for its key. Returns its dot if the entry has that.
    pub(crate) fn record_plain_write(
        &mut self,
        request: OpRequest<'_>,
        PlainWrite { op, client_context, conditions, .. }: &PlainWrite,
        previous: &Entry,
        updated: &UpdateOutcome,
        dot: Dot,
    ) -> Option<Dot> {
        let OpRequest { host, key, .. } = request;
        let cluster = self.hosts.get(&host)?.member()?.cluster;
        let context_token = request.sent_context_token();
        let previous_dots = self.dots_replaced_without_token(host, previous, conditions);
        // A write with a context token replaces the siblings that the client read. A write without one
        // replaces siblings that the node had stored.
        let client_seen_dots =
            context_token.map_or(previous_dots, |context_token| context_token.returned_dots.clone());
        let mut replaced_dots = client_seen_dots.clone();
        replaced_dots.extend(self.unread_dots_replaced_by_context(
            host,
            (cluster, key),
            previous,
            client_context.as_ref(),
        ));
        // Keep the dot only if the entry recorded it. A delete records none if it has nothing to write, or
        // if a safety rule (`Rule::DeleteMakesDot`) is disabled.
        let dot = Some(dot).filter(|dot| updated.changed && updated.entry.context().covers(*dot));
        if let Some(dot) = dot {
            self.record_entry(host, (cluster, key), dot, &updated.entry, &replaced_dots);
        }
        self.check_precondition(request, conditions, dot);
        if let WriteOp::Delete = op {
            if dot.is_none() && updated.changed {
                self.ledger.record_dotless_delete(&client_seen_dots);
                self.check_key(host, key);
            }
            if context_token.is_none_or(|context_token| context_token.cluster == cluster) {
                let delete = ClientDelete { cluster, key: key.clone(), host, deleted_dots: client_seen_dots };
                self.ledger.pending_deletes.insert(self.last_write_id, delete);
            }
        }
        dot
    }

    /// Returns the dots that a write with a client's context replaces in `entry`, although no read has returned them.
    pub(crate) fn unread_dots_replaced_by_context(
        &self,
        host: HostId,
        (cluster, key): (ClusterId, &Key),
        entry: &Entry,
        client_context: Option<&ClientContext>,
    ) -> Vec<Dot> {
        let mut dots = self.unreadable_dots_in_context(cluster, key, client_context);
        if client_context.is_some_and(ClientContext::is_partial) {
            dots.extend(self.expired_dots_of_full_key(host, entry));
        }
        dots
    }

    /// Returns the dots of the expired siblings if `entry` is at the limit on siblings. No token covers those, so a write
    /// with a partial one removes them to make room.
    fn expired_dots_of_full_key(&self, host: HostId, entry: &Entry) -> Vec<Dot> {
        if entry.siblings().len() < self.limits.siblings_max {
            return Vec::new();
        }
        let visibility = self.visibility(host);
        let visible = visibility.dots_of(entry, &visibility.values(entry));
        entry.siblings().iter().map(Sibling::dot).filter(|dot| !visible.contains(dot)).collect()
    }

    /// Returns the dots of all siblings of `entry`, except those of the visible values that `If-Match` does not name.
    pub(crate) fn dots_replaced_without_token(
        &self,
        host: HostId,
        entry: &Entry,
        conditions: &Preconditions,
    ) -> BTreeSet<Dot> {
        let mut dots: BTreeSet<Dot> = entry.siblings().iter().map(Sibling::dot).collect();
        if let Some(tags) = &conditions.if_match {
            let mut unread = self.visibility(host).values(entry);
            unread.retain(|value| !tags.names(&value.etag(), false));
            dots.retain(|dot| unread.iter().all(|value| value.dot != *dot));
        }
        dots
    }

    /// Returns the dots of the deletes and expired values that the client's context covers. Reads do not
    /// return such writes, but the client's next write still replaces them.
    fn unreadable_dots_in_context(
        &self,
        cluster: ClusterId,
        key: &Key,
        client_context: Option<&ClientContext>,
    ) -> Vec<Dot> {
        let is_discarded = |write: &LedgerWrite| !write.acknowledged && write.loss.is_some();
        // A delete has no `value_hash`.
        let is_delete_or_expired =
            |write: &LedgerWrite| write.value_hash.is_none() || self.ledger.is_expired(write);
        // A partial context replaces only the siblings that the read returned.
        let client_context = client_context.filter(|client_context| !client_context.is_partial());
        let covers = |dot| client_context.is_some_and(|client_context| client_context.context().covers(dot));
        let writes = self.ledger.writes_for_key(cluster, key);
        writes
            .filter(|(dot, write)| !is_discarded(write) && is_delete_or_expired(write) && covers(*dot))
            .map(|(dot, _)| dot)
            .collect()
    }

    /// Records the entry that a write has stored, and runs the checks for its key.
    pub(crate) fn record_entry(
        &mut self,
        host: HostId,
        (cluster, key): (ClusterId, &Key),
        dot: Dot,
        entry: &Entry,
        replaced_dots: &BTreeSet<Dot>,
    ) {
        let Some(author) = self.author_at(host) else { return };
        let (hash, expiry) = sibling_fields(entry, dot);
        self.add_write(Author { cluster, ..author }, key, dot, (hash, expiry), replaced_dots);
        self.check_not_expired(host, dot, expiry);
        self.check_key(host, key);
    }

    /// Returns the author of a plain write at `host`.
    pub(crate) fn author_at(&self, host: HostId) -> Option<Author> {
        let member = self.hosts.get(&host)?.member()?;
        Some(Author { host, node: member.node, cluster: member.cluster, is_decided: false })
    }

    /// Adds a dot to the ledger, with the hash and the expiry of its sibling.
    pub(crate) fn add_write(
        &mut self,
        Author { host, node, cluster, is_decided }: Author,
        key: &Key,
        dot: Dot,
        (hash, expiry): (Option<Hash>, Expiry),
        replaced_dots: &BTreeSet<Dot>,
    ) {
        self.trace.hash_event(self.now, host, "wrote", dot.hlc.as_u64() ^ dot.writer.0);
        // The dot of a decided write was checked when it was issued.
        if !is_decided {
            self.check_new_dot(host, dot);
        }
        // The *watermark* is the time up to which every member has every write. Peers treat a new write at
        // or below the watermark as already replaced. If the node had no way to learn that watermark, the
        // write is expected to be lost.
        let loss =
            self.is_below_watermark_unknown_to_node(host, dot).then_some(Exemption::WriteBelowWatermark);
        let ledger_write = LedgerWrite {
            cluster,
            key: key.clone(),
            host,
            node,
            is_decided,
            value_hash: hash,
            expiry,
            extended_expiry: expiry,
            replaced_by: Vec::new(),
            acknowledged: false,
            lost_a_copy: false,
            loss,
            quarantined: false,
            deleted_without_dot: false,
            resurrection: None,
            members_at_majority_ack: BTreeSet::new(),
            majority_ack_at: None,
        };
        self.ledger.record_write(dot, ledger_write, replaced_dots);
    }

    /// Acknowledges a durable write to its client.
    pub(crate) fn acknowledge(&mut self, host: HostId, write_id: u64, dot: Option<Dot>) {
        self.trace.hash_event(self.now, host, "acknowledged", write_id);
        self.stats.acknowledged_writes += 1;
        let companions = dot.and_then(|dot| self.ledger.companion_dots.remove(&dot)).unwrap_or_default();
        for dot in companions.into_iter().chain(dot) {
            self.ledger.writes.entry(dot).and_modify(|write| write.acknowledged = true);
        }
        if let Some(delete) = self.ledger.pending_deletes.remove(&write_id) {
            self.check_acked_delete(&delete);
            self.ledger.acked_deletes.push(delete);
        }
    }
}

fn put(value: impl Into<Bytes>, ttl: Option<Duration>) -> Change {
    Change::Plain(WriteOp::Put { value: value.into(), content_type: None, ttl, add_as_sibling: false })
}

/// Returns the changes of a direct write.
fn changes_of(kind: OpKind, op_key: &Key) -> Vec<(Key, Change)> {
    let change = match kind {
        OpKind::Put(number) => put(number.to_string(), None),
        OpKind::PutWithTtl(number, ttl) => put(number.to_string(), Some(ttl)),
        OpKind::PutLarge(number, zero_count) => {
            put("0".repeat(zero_count as usize) + &number.to_string(), None)
        }
        OpKind::PutBatch(first, count) => {
            return (0..count).map(key).zip((first..).map(|number| put(number.to_string(), None))).collect();
        }
        OpKind::Delete => Change::Plain(WriteOp::Delete),
        OpKind::Typed(op) => Change::Typed(op),
        OpKind::Get | OpKind::GetAll | OpKind::Decided(_) | OpKind::ChangeQuota(..) => return Vec::new(),
    };
    vec![(op_key.clone(), change)]
}

pub(crate) fn no_member_running() -> OpResult {
    OpResult::Refused("no member is running on the host".into())
}

/// The optional parameters of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOptions {
    /// The number of members that must respond: `w` for a write, `r` for a read.
    pub quorum: HowMany,
    /// The maximum time to wait for the quorum.
    pub timeout: Duration,
    /// The precondition of a write.
    pub condition: Option<Condition>,
}

impl RequestOptions {
    /// Creates options with the given quorum, the API's default timeout and no precondition.
    pub fn new(quorum: HowMany) -> Self {
        Self { quorum, timeout: Duration::from_secs(5), condition: None }
    }
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `If-None-Match: *`, which requires that the key has no value.
    IfNoneMatch,
    /// `If-Match` with the entity tags that came with the context token, which requires that the client has
    /// read the key's winner. Without a token, the client sends `If-Match: *`.
    IfMatch {
        /// Whether the client also sends the context token.
        with_context_token: bool,
    },
}

/// Returns how long a request waits for other members.
pub(crate) fn request_timeout(options: Option<RequestOptions>) -> Duration {
    options.map_or(Duration::ZERO, |options| options.timeout)
}

/// Converts a request's `Condition` to the preconditions that the coordinator evaluates.
pub(crate) fn request_conditions(request: OpRequest<'_>) -> Preconditions {
    match request.options.and_then(|options| options.condition) {
        None => Preconditions::default(),
        Some(Condition::IfNoneMatch) => Preconditions { if_match: None, if_none_match: Some(Tags::Any) },
        Some(Condition::IfMatch { .. }) => {
            // A client whose read returned no value has no entity tags to send.
            let etags = request
                .context_token
                .map(|context_token| context_token.etags.clone())
                .filter(|etags| !etags.is_empty());
            Preconditions { if_match: Some(etags.map_or(Tags::Any, Tags::These)), if_none_match: None }
        }
    }
}

impl<'a> OpRequest<'a> {
    /// Returns the context token that the client sends with a write.
    pub(crate) fn sent_context_token(&self) -> Option<&'a ReceivedContextToken> {
        let condition = self.options.and_then(|options| options.condition);
        self.context_token.filter(|_| condition != Some(Condition::IfMatch { with_context_token: false }))
    }
}

//! Clients that write, at any node, with and without context tokens, as the API lets them; and what all clients ask for. Those
//! that read are in `reading`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use gossip::core::{CoreResponse, Event, QuorumWrite, ReplyId, ServingState, Status};
use gossip::driver::requests::{
    AccessKind, TooFewMembers, WriteCoordinator, WriteOp, WriteOutcome, WriteRejection, required_members,
    serving_snapshot,
};
use gossip::quorum::QuorumError;
use model::{
    ClientContext, ClusterId, Dot, Entry, Expiry, HowMany, Key, Preconditions, Sibling, Tags, context_token,
};
use storage::{UpdateError, UpdateOutcome};

use crate::checks::Kept;
use crate::host::{HostId, Waiter};
use crate::ledger::{Claim, Written};
use crate::reading::{Asked, minted};
use crate::world::{Due, World};

/// Tokens that clients remember: the latest.
const TOKENS_MAX: usize = 16;
/// Of a value that is told of in words: its last bytes.
const ENDING: usize = 12;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// At which node.
    pub host: HostId,
    /// Of which key; one with a token takes the token's.
    pub key: u16,
    /// What.
    pub kind: OpKind,
    /// Which of the tokens that clients remember it carries, counted from the latest. A read that has no options leaves it out.
    pub token: Option<u8>,
    /// What else it says; none: nothing, so that the node that is asked answers by itself.
    pub options: Option<Options>,
}

/// What is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// A value: this one, as digits.
    Put(u64),
    /// The same, which expires after so long.
    PutFor(u64, Duration),
    /// The same, and so many zeros before it.
    PutLong(u64, u32),
    /// A deletion.
    Delete,
    /// The value of the greatest dot.
    Get,
    /// All siblings.
    GetAll,
}

/// What a client carries from a read to a write.
#[derive(Clone, Debug)]
pub struct Token {
    pub(crate) key: Key,
    pub(crate) text: String,
    pub(crate) cluster: ClusterId,
    /// What its holder was shown.
    pub(crate) shown: BTreeSet<Dot>,
    /// ... by entity tags.
    pub(crate) tags: Vec<String>,
}

/// What a request is about.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// At which node.
    pub host: HostId,
    /// Of which key.
    pub key: &'a Key,
    /// What the client has seen of it.
    pub token: Option<&'a Token>,
    /// What else it says.
    pub options: Option<Options>,
}

/// What a client was answered.
#[derive(Clone, Debug)]
pub enum Answer {
    /// 503, 409, 413 or 400: why.
    Refused(String),
    /// A read: the values shown, and the token that came with them.
    Read(Vec<Bytes>, Option<Token>),
    /// A write: the dot that it made, if it made one. It is acknowledged once that is durable.
    Written(Option<Dot>),
    /// 503 or 412: too few members answer, or a condition does not hold. Nothing is stored.
    Unmet(String),
    /// A read that waits for other members.
    Waits,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(why) => write!(f, "refused: {why}"),
            Self::Unmet(why) => write!(f, "refused, and nothing is stored: {why}"),
            Self::Read(values, _) => {
                let ends = values.iter().map(|value| value.slice(value.len().saturating_sub(ENDING)..));
                write!(
                    f,
                    "read {:?}",
                    ends.map(|end| String::from_utf8_lossy(&end).into_owned()).collect::<Vec<_>>()
                )
            }
            Self::Written(Some(dot)) => write!(f, "written {dot}"),
            Self::Written(None) => write!(f, "nothing to write"),
            Self::Waits => write!(f, "others are asked"),
        }
    }
}

/// The key of a number.
pub fn key(number: u16) -> Key {
    // Short and not empty, so it is a key.
    Key::new(format!("k{number}")).unwrap_or_else(|_| unreachable!("k and digits are a key"))
}

impl World {
    /// A planned request.
    pub(crate) fn client(&mut self, op: Op) {
        let held = self.tokens.len();
        let token = op.token.filter(|_| held > 0).map(|back| held - 1 - usize::from(back) % held);
        let token = token.and_then(|at| self.tokens.get(at).cloned());
        let key = token.as_ref().map_or_else(|| key(op.key), |token| token.key.clone());
        let request = Request { host: op.host, key: &key, token: token.as_ref(), options: op.options };
        let answer = match op.kind {
            OpKind::Put(number) => self.put_on(request, number.to_string().into(), None),
            OpKind::PutFor(number, ttl) => self.put_on(request, number.to_string().into(), Some(ttl)),
            OpKind::PutLong(number, bytes) => {
                let mut value = vec![b'0'; bytes as usize];
                value.extend(number.to_string().bytes());
                self.put_on(request, value.into(), None)
            }
            OpKind::Delete => self.delete_on(request),
            OpKind::Get | OpKind::GetAll if op.options.is_some() => {
                self.get_on(request, op.kind == OpKind::GetAll)
            }
            OpKind::Get => self.get(op.host, &key, false),
            OpKind::GetAll => self.get(op.host, &key, true),
        };
        self.trace.say(self.now, || format!("client {op:?} {key}: {answer}"));
        if let Answer::Read(_, Some(token)) = answer {
            self.keep_token(token);
        }
    }

    pub(crate) fn keep_token(&mut self, token: Token) {
        self.tokens.push(token);
        if self.tokens.len() > TOKENS_MAX {
            self.tokens.remove(0);
        }
    }

    /// Why a node answers no client, if so. As the program's service says it.
    pub(crate) fn refuses(&self, host: HostId, write: bool) -> Option<String> {
        let answers = self.hosts.get(&host).filter(|h| h.paused_until <= self.now);
        let Some(member) = answers.and_then(|h| h.member()) else {
            return Some("no member runs there".into());
        };
        let intent = if write { AccessKind::Write } else { AccessKind::Read };
        match &member.status {
            None => Some("starting".into()),
            // The member would take it, and its store refuse.
            Some(Status { serving: ServingState::Stopped(reason), .. }) if write => Some(reason.clone()),
            Some(status) if serving_snapshot(status, intent, self.config.rules).is_some() => None,
            Some(Status { serving, .. }) => Some(format!("{serving:?}")),
        }
    }

    /// A write of a value.
    pub fn put(&mut self, host: HostId, key: &Key, value: Bytes, token: Option<&Token>) -> Answer {
        self.put_for(host, key, value, None, token)
    }

    /// A write of a value that expires, if it is to.
    pub fn put_for(
        &mut self,
        host: HostId,
        key: &Key,
        value: Bytes,
        ttl: Option<Duration>,
        token: Option<&Token>,
    ) -> Answer {
        self.put_on(Request { host, key, token, options: None }, value, ttl)
    }

    /// A write of a value with a client's options.
    pub fn put_on(&mut self, request: Request<'_>, value: Bytes, ttl: Option<Duration>) -> Answer {
        let change = WriteOp::Put { value: value.clone(), content_type: None, ttl, add: false };
        let answer = self.write(request, &change);
        if let Answer::Unmet(_) = answer {
            self.note_not_stored(request, value);
        }
        answer
    }

    /// A deletion.
    pub fn delete(&mut self, host: HostId, key: &Key, token: Option<&Token>) -> Answer {
        self.delete_on(Request { host, key, token, options: None })
    }

    /// A deletion with a client's options.
    pub fn delete_on(&mut self, request: Request<'_>) -> Answer {
        self.check_knows(request.host, request.key);
        self.write(request, &WriteOp::Delete)
    }

    fn write(&mut self, request: Request<'_>, change: &WriteOp) -> Answer {
        let (Request { host, key, options, .. }, conditions) = (request, conditions(request));
        let is_put = matches!(change, WriteOp::Put { .. });
        let token = request.sent_token();
        self.count.requests += 1;
        if let Some(why) = self.refuses(host, true) {
            return Answer::Refused(why);
        }
        let members = match self.members_wanted(host, options) {
            Ok(members) => members,
            Err(too_few) => return Answer::Unmet(too_few.to_string()),
        };
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return gone() };
        let cluster = member.cluster;
        let open = |token: &Token| context_token::verify(&member.token_key, &cluster, key, &token.text);
        let seen = match token.map(open).transpose() {
            Ok(seen) => seen,
            Err(error) => return Answer::Refused(error.to_string()),
        };
        let made = self.update((host, key), change, seen.as_ref(), &conditions);
        let (WriteOutcome { updated, dot, .. }, held_before) = match made {
            Ok(made) => made,
            Err(refused) => return *refused,
        };
        // Who has just written is given a token where it knows every sibling there is: its own alone, or none.
        let entry = &updated.entry;
        if self.written_tokens && entry.siblings().len() == usize::from(is_put) && !entry.is_blank() {
            let own = entry.siblings().iter().map(Sibling::dot).collect();
            let member = self.hosts.get(&host).and_then(|h| h.member());
            let token = member.map(|member| minted(member, key, entry, own));
            self.tokens_to_come.extend(token.map(|token| (self.writes_made + 1, token)));
        }
        let shown = token.map_or(held_before, |token| token.shown.clone());
        let mut replaces = shown.clone();
        replaces.extend(self.seen_to_be_empty(cluster, key, seen.as_ref()));
        let dot = Some(dot).filter(|dot| updated.changed && updated.entry.context().covers(*dot));
        self.written(host, cluster, key, dot.map(|dot| (dot, &updated.entry)), &replaces);
        self.check_condition(request, &conditions, dot);
        if !is_put {
            if dot.is_none() && updated.changed {
                self.ledger.delete_without_a_dot(&shown);
                self.check_key(host, key);
                self.check_root(host);
            }
            if token.is_none_or(|token| token.cluster == cluster) {
                let claim = Claim { cluster, key: key.clone(), host, gone: shown };
                self.ledger.pending.insert(self.writes_made, claim);
            }
        }
        let UpdateOutcome { seq, changed, entry } = updated;
        let several = members > 1 && !entry.is_blank();
        let members = options.map(|options| options.members).unwrap_or_default();
        let (until, losses) = (self.now + timeout(options), self.ledger.losses);
        let copies = several.then(|| Box::new(Copies { members, until, entry, losses }));
        let waiter = Waiter::Client { write: self.writes_made, dot, key: key.clone(), changed, copies };
        self.await_durable(host, seq, waiter);
        Answer::Written(dot)
    }

    /// The write in the store's critical section: what came of it, and what was held before.
    fn update(
        &mut self,
        (host, key): (HostId, &Key),
        change: &WriteOp,
        seen: Option<&ClientContext>,
        conditions: &Preconditions,
    ) -> Result<(WriteOutcome, BTreeSet<Dot>), Box<Answer>> {
        let (limits, refused) = (self.limits, |why: String| Err(Box::new(Answer::Refused(why))));
        let Some(h) = self.hosts.get(&host) else { return Err(Box::new(gone())) };
        let Some(member) = h.member() else { return Err(Box::new(gone())) };
        let now = member.now(self.now, &h.wall);
        let status = member.status.as_ref();
        let Some(basis) = status.and_then(|status| serving_snapshot(status, AccessKind::Write, limits.rules))
        else {
            return Err(Box::new(gone()));
        };
        let (store, time, incarnation) = (&member.store, &member.clock, member.incarnation);
        let taker = WriteCoordinator {
            store,
            clock: time,
            now: &|| now,
            incarnation,
            limits: &limits,
            snapshot: basis,
        };
        let held = store.get(key).ok().flatten().unwrap_or_default();
        let held = held.siblings().iter().map(Sibling::dot).collect();
        loop {
            match taker.write(key, change, seen, conditions) {
                Ok(made) => return Ok((made, held)),
                Err(UpdateError::Rejected(WriteRejection::LimitExceeded(refusal))) => {
                    return refused(refusal.to_string());
                }
                Err(UpdateError::Rejected(WriteRejection::ConditionFailed(_))) => {
                    return Err(Box::new(Answer::Unmet("a condition does not hold".into())));
                }
                Err(UpdateError::Store(error)) => {
                    self.disk_failed(host, &error.to_string());
                    return refused(error.to_string());
                }
                Err(UpdateError::Rejected(WriteRejection::NeedsReservation(need))) => {
                    if !time.reserve(need.at_least, now.wall_ms) {
                        return refused("the clock's reservation cannot be written".into());
                    }
                }
            }
        }
    }

    /// Deletes, and values that have expired, of which a client knows that is shown nothing of them.
    fn seen_to_be_empty(&self, cluster: ClusterId, key: &Key, seen: Option<&ClientContext>) -> Vec<Dot> {
        let is_empty =
            |of: &Written| (of.acknowledged || !of.lost) && (of.hash.is_none() || self.ledger.is_expired(of));
        let covers = |dot| seen.is_some_and(|seen| seen.context().covers(dot));
        let all = self.ledger.of_key(cluster, key);
        all.filter(|(dot, of)| is_empty(of) && covers(*dot)).map(|(dot, _)| dot).collect()
    }

    /// Takes a write into the ledger and has it looked at.
    fn written(
        &mut self,
        host: HostId,
        cluster: ClusterId,
        key: &Key,
        write: Option<(Dot, &Entry)>,
        replaces: &BTreeSet<Dot>,
    ) {
        self.writes_made += 1;
        let Some((dot, entry)) = write else { return };
        self.trace.number(self.now, host, "wrote", dot.hlc.as_u64() ^ dot.writer.0);
        self.check_new_dot(host, dot);
        let Some(node) = self.hosts.get(&host).and_then(|h| h.member()).map(|member| member.node) else {
            return;
        };
        let lost = self.lies_under_unknown(host, dot);
        let made = entry.sibling(dot);
        let (hash, expiry) =
            (made.map(|sibling| *sibling.hash()), made.map_or(Expiry::NEVER, Sibling::expiry));
        let written = Written {
            cluster,
            key: key.clone(),
            host,
            node,
            hash,
            expiry,
            replaced_by: Vec::new(),
            acknowledged: false,
            hurt: false,
            lost,
            quarantined: false,
            deleted: false,
            may_return: false,
            with_most_of: BTreeSet::new(),
        };
        self.ledger.write(dot, written, replaces);
        self.check_lives(host, dot, expiry);
        self.check_key(host, key);
        self.check_root(host);
    }

    /// A write is durable: its client is told.
    pub(crate) fn acknowledge(&mut self, host: HostId, write: u64, dot: Option<Dot>) {
        self.trace.number(self.now, host, "acknowledged", write);
        self.count.acknowledged += 1;
        if let Some(written) = dot.and_then(|dot| self.ledger.dots.get_mut(&dot)) {
            written.acknowledged = true;
        }
        if let Some(token) = self.tokens_to_come.remove(&write) {
            self.keep_token(token);
        }
        if let Some(claim) = self.ledger.pending.remove(&write) {
            self.check_claim(&claim);
            self.ledger.claims.push(claim);
        }
    }
}

pub(crate) fn gone() -> Answer {
    Answer::Refused("no member runs there".into())
}

// What clients want beside a key and a value: that several members take part, or that a condition holds. What the program's
// driver does for them around [`gossip::quorum`].

/// What a request says beside its key, its value and its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// `w` of a write, `r` of a read.
    pub members: HowMany,
    /// How long it waits for them.
    pub timeout: Duration,
    /// What must hold for a write to be done.
    pub condition: Option<Condition>,
}

impl Options {
    /// So many members, and the time that requests have where they do not say.
    pub fn of(members: HowMany) -> Self {
        Self { members, timeout: Duration::from_secs(5), condition: None }
    }
}

/// A condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// `If-None-Match: *`: there is no value.
    New,
    /// `If-Match`, with the tags that came with the token: what its holder was shown is still there, and nothing else. Where
    /// there is no token, `*`.
    Same {
        /// Whether the token is sent, too.
        with_token: bool,
    },
}

/// What a write wants of other members once it is durable.
#[derive(Clone, Debug)]
pub(crate) struct Copies {
    /// How many are to have it, the coordinator counted in.
    pub(crate) members: HowMany,
    pub(crate) until: Duration,
    pub(crate) entry: Entry,
    /// How often a disk or a record had been lost when it was written.
    pub(crate) losses: u64,
}

/// A write that other members are to store, too.
#[derive(Debug)]
pub(crate) struct Sent {
    key: Key,
    kept: Option<Kept>,
    /// What its client gets with the answer.
    token: Option<Token>,
}

/// A client that waits for other members.
#[derive(Debug)]
pub(crate) enum Question {
    /// Until they store its write.
    Stored(Box<Sent>),
    /// Until they have said what they hold.
    Shown(Box<Asked>),
}

/// How long a request waits for other members.
pub(crate) fn timeout(options: Option<Options>) -> Duration {
    options.map_or(Duration::ZERO, |options| options.timeout)
}

/// What must hold for a write to be done.
pub(crate) fn conditions(request: Request<'_>) -> Preconditions {
    match request.options.and_then(|options| options.condition) {
        None => Preconditions::default(),
        Some(Condition::New) => Preconditions { if_match: None, if_none_match: Some(Tags::Any) },
        Some(Condition::Same { .. }) => {
            // Who was shown nothing has no tag to send.
            let tags = request.token.map(|token| token.tags.clone()).filter(|tags| !tags.is_empty());
            Preconditions { if_match: Some(tags.map_or(Tags::Any, Tags::These)), if_none_match: None }
        }
    }
}

impl<'a> Request<'a> {
    /// The token that goes with a write.
    pub(crate) fn sent_token(&self) -> Option<&'a Token> {
        let condition = self.options.and_then(|options| options.condition);
        self.token.filter(|_| condition != Some(Condition::Same { with_token: false }))
    }
}

impl World {
    /// How many members a request wants, as its node counts them; or why as many will not answer.
    pub(crate) fn members_wanted(
        &self,
        host: HostId,
        options: Option<Options>,
    ) -> Result<usize, TooFewMembers> {
        let how_many = options.map(|options| options.members).unwrap_or_default();
        let status = self.hosts.get(&host).and_then(|h| h.member()).and_then(|member| member.status.as_ref());
        status.map_or(Ok(1), |status| required_members(status, how_many))
    }

    /// The number under which a client is answered.
    pub(crate) fn question(&mut self, question: Question) -> ReplyId {
        self.questions_made += 1;
        let reply = ReplyId(self.questions_made);
        self.questions.insert(reply, question);
        reply
    }

    /// Hands an event to a host's core after what happens now.
    pub(crate) fn tell_soon(&mut self, host: HostId, event: Event) {
        let (now, run) = (self.now, self.run_of(host));
        self.event_queue.push(now, Due::Tell { host, run, event: Box::new(event) });
    }

    /// A write is durable at its coordinator, and other members are to store it, too. They are told of it by that.
    pub(crate) fn ask_to_store(
        &mut self,
        host: HostId,
        (key, dot): (Key, Option<Dot>),
        copies: Copies,
        token: Option<Token>,
    ) {
        let Copies { members, until, entry, losses } = copies;
        let kept = dot.and_then(|dot| self.to_be_kept(host, dot, members, losses));
        let reply = self.question(Question::Stored(Box::new(Sent { key: key.clone(), kept, token })));
        let within = until.saturating_sub(self.now);
        let wanted = QuorumWrite { reply, key, entry, quorum: members, timeout: within, trace: None };
        self.tell_soon(host, Event::QuorumWrite(Box::new(wanted)));
    }

    /// A core has answered a client, or an operator, whom nobody waits for here.
    pub(crate) fn answered(&mut self, host: HostId, reply: ReplyId, answer: CoreResponse) {
        match (self.questions.remove(&reply), answer) {
            (Some(Question::Stored(sent)), CoreResponse::Write(stored)) => {
                let Sent { key, kept, token } = *sent;
                match stored {
                    Ok(()) => token.into_iter().for_each(|token| self.keep_token(token)),
                    Err(QuorumError::TooFewResponses(_)) => {}
                    // Nobody may have been told of it yet.
                    Err(_) => self.gather_news(host, key.clone()),
                }
                if let Some(kept) = kept {
                    self.check_copies(host, &key, &kept, stored);
                }
            }
            (Some(Question::Shown(asked)), CoreResponse::Read(Ok(held))) => {
                self.shown_by_members(host, *asked, held.as_ref());
            }
            _ => {}
        }
    }
}

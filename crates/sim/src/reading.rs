//! Clients that read: what the node holds, or what several members do, or what they have seen elsewhere.

use std::collections::BTreeSet;

use gossip::coordinator;
use gossip::core::{Event, QuorumRead, TimeSource};
use gossip::rules::Rule;
use model::{ClientContext, Dot, Entry, Key, context_token};

use crate::client::{Answer, Question, Request, Token, gone, timeout};
use crate::host::{HostId, Member};
use crate::world::World;

/// A read that waits for other members.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) key: Key,
    all: bool,
    /// What the client has seen.
    pub(crate) seen: Option<ClientContext>,
    /// What the answer has to know of.
    pub(crate) must: crate::checks::Must,
}

impl World {
    /// A read that the node answers by itself.
    pub fn get(&mut self, host: HostId, key: &Key, all: bool) -> Answer {
        self.count.requests += 1;
        if let Some(why) = self.refuses(host, false) {
            return Answer::Refused(why);
        }
        self.check_knows(host, key);
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return gone() };
        match member.store.get(key) {
            Ok(held) => self.show(host, key, held.as_ref(), all),
            Err(error) => Answer::Refused(error.to_string()),
        }
    }

    /// A read with a client's options: as the program's service does it.
    pub fn get_on(&mut self, request: Request<'_>, all: bool) -> Answer {
        let Request { host, key, token, options } = request;
        self.count.requests += 1;
        if let Some(why) = self.refuses(host, false) {
            return Answer::Refused(why);
        }
        let members = match self.members_wanted(host, options) {
            Ok(members) => members,
            Err(too_few) => return Answer::Unmet(too_few.to_string()),
        };
        let Some(member) = self.hosts.get(&host).and_then(|h| h.member()) else { return gone() };
        let open =
            |token: &Token| context_token::verify(&member.token_key, &member.cluster, key, &token.text);
        let seen = match token.map(open).transpose() {
            Ok(seen) => seen,
            Err(error) => return Answer::Refused(error.to_string()),
        };
        let held = match member.store.get(key) {
            Ok(held) => held,
            Err(error) => return Answer::Refused(error.to_string()),
        };
        let watermark = member.status.as_ref().map(|status| status.gc.watermark).unwrap_or_default();
        let (horizon, now_ms) = (member.store.gc_bounds().horizon, self.expiry_ms(host));
        let knows = |seen: &ClientContext| seen.is_satisfied_by(held.as_ref(), watermark, horizon, now_ms);
        let waits = self.config.rules.is_enabled(Rule::H43);
        if members == 1 && (!waits || seen.as_ref().is_none_or(knows)) {
            return self.show_after(host, key, seen.as_ref(), held.as_ref(), all);
        }
        let must = self.must_show(host, key, members);
        let asked = Asked { key: key.clone(), all, seen: seen.clone(), must };
        let reply = self.question(Question::Shown(Box::new(asked)));
        let members = options.map(|options| options.members).unwrap_or_default();
        let (key, within) = (key.clone(), timeout(options));
        self.tell_soon(
            host,
            Event::QuorumRead(Box::new(QuorumRead {
                reply,
                key,
                client_context: seen,
                quorum: members,
                timeout: within,
                trace: None,
            })),
        );
        Answer::Waits
    }

    /// The members have said what they hold, as many as were wanted.
    pub(crate) fn shown_by_members(&mut self, host: HostId, asked: Asked, held: Option<&Entry>) {
        let Asked { key, all, seen, must } = asked;
        self.check_shown(host, &key, &must, held);
        let answer = self.show_after(host, &key, seen.as_ref(), held, all);
        self.trace.say(self.now, || format!("client at {host} of {key}: {answer}"));
        if let Answer::Read(_, Some(token)) = answer {
            self.keep_token(token);
        }
    }

    /// Shows an entry to a client that has seen this of it.
    fn show_after(
        &mut self,
        host: HostId,
        key: &Key,
        seen: Option<&ClientContext>,
        held: Option<&Entry>,
        all: bool,
    ) -> Answer {
        self.check_knows(host, key);
        if let Some(seen) = seen {
            self.check_seen(host, key, seen, held);
        }
        self.show(host, key, held, all)
    }

    /// The time by which values expire at a host's node.
    pub(crate) fn expiry_ms(&self, host: HostId) -> u64 {
        let Some(host) = self.hosts.get(&host) else { return 0 };
        let Some(member) = host.member() else { return host.wall.ms(self.now) };
        let now = member.now(self.now, &host.wall);
        member.clock.expiry_time(member.store.gc_bounds().horizon, now, self.config.rules).now_ms
    }

    fn show(&self, host: HostId, key: &Key, held: Option<&Entry>, all: bool) -> Answer {
        let only_if_all_shown = self.config.rules.is_enabled(Rule::H4);
        let Some(h) = self.hosts.get(&host) else { return gone() };
        let Some(member) = h.member() else { return gone() };
        let Some(entry) = held else { return Answer::Read(Vec::new(), None) };
        let mut shown = coordinator::visible_siblings(entry, self.expiry_ms(host));
        if !all {
            shown.drain(..shown.len().saturating_sub(1));
        }
        let whole = shown.len() == entry.siblings().len() || !only_if_all_shown;
        let dots = shown.iter().map(|sibling| sibling.dot()).collect();
        let token = whole.then(|| minted(member, key, entry, dots));
        Answer::Read(shown.iter().map(|sibling| sibling.value().clone()).collect(), token)
    }
}

/// A token of who was shown these siblings of this entry.
pub(crate) fn minted(member: &Member, key: &Key, entry: &Entry, shown: BTreeSet<Dot>) -> Token {
    let membership = member.status.as_ref().map(|status| status.membership.short()).unwrap_or_default();
    let seen = ClientContext::from_entry(entry, membership);
    let text = context_token::mint(&member.token_key, &member.cluster, key, &seen);
    let tags = entry.siblings().iter().filter(|sibling| shown.contains(&sibling.dot()));
    let tags = tags.map(|sibling| sibling.etag()).collect();
    Token { key: key.clone(), text, cluster: member.cluster, shown, tags }
}

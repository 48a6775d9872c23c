//! Keyspace notifications. Each subscription is a watch on the keys that its channel or pattern can match.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures_util::StreamExt;
use futures_util::stream::select_all;
use model::{KEY_BYTES_MAX, parse_integer};
use service::{Access, EventEncoder, EventStream, Service, ServiceHandle, WatchEvent, WatchRequest};

use crate::database::Database;
use crate::error::CommandError;
use crate::pattern::Pattern;
use crate::reply::Reply;

const CHANNEL_START: &[u8] = b"__keyspace@";
const SUBSCRIPTIONS_MAX: usize = 256;

/// The node encodes each event once for all subscribers, whose replies differ. The encoding is therefore an internal
/// one: a tag, the key's length in two bytes, and the key.
const ENCODER: EventEncoder = EventEncoder { name: "redis", encode: encode_event };
const SET_TAG: u8 = 0;
const DELETE_TAG: u8 = 1;
const EXPIRE_TAG: u8 = 2;
const HEARTBEAT_TAG: u8 = 3;
const END_TAG: u8 = 4;

fn encode_event(event: &WatchEvent<'_>) -> Bytes {
    let (tag, key) = match event {
        WatchEvent::Put { key, .. } => (SET_TAG, key.as_bytes()),
        WatchEvent::Delete { key, .. } => (DELETE_TAG, key.as_bytes()),
        WatchEvent::Expire { key, .. } => (EXPIRE_TAG, key.as_bytes()),
        WatchEvent::Heartbeat { .. }
        | WatchEvent::SnapshotPending
        | WatchEvent::Freshness { .. }
        | WatchEvent::Synced { .. } => (HEARTBEAT_TAG, &[][..]),
        // The protocol has no other way to report missed changes than to close the connection.
        WatchEvent::Reset { .. }
        | WatchEvent::SnapshotStart { .. }
        | WatchEvent::SnapshotItem { .. }
        | WatchEvent::Disconnect { .. } => (END_TAG, &[][..]),
    };
    let mut bytes = vec![tag];
    bytes.put_u16(key.len() as u16);
    bytes.put_slice(key);
    bytes.into()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
}

struct Subscription {
    /// `None` for a subscription to one channel.
    pattern: Option<Pattern>,
    /// The databases whose channels may match.
    databases: Vec<Database>,
    events: EventStream,
}

/// The subscriptions of one connection, by their channel or pattern.
#[derive(Default)]
pub(crate) struct Subscriptions {
    by_name: BTreeMap<(SubscriptionKind, Bytes), Subscription>,
    /// Decides which subscription is polled first, so that a busy one cannot starve the others.
    turn: usize,
}

impl Subscriptions {
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Subscribes to all of `names` or, after an error, to none.
    pub async fn subscribe<S: Service>(
        &mut self,
        service: &ServiceHandle<S>,
        access: &Access,
        selected: &Database,
        kind: SubscriptionKind,
        names: Vec<Bytes>,
    ) -> Result<Reply, CommandError> {
        let new_names: BTreeSet<&Bytes> =
            names.iter().filter(|&name| !self.by_name.contains_key(&(kind, name.clone()))).collect();
        if self.by_name.len() + new_names.len() > SUBSCRIPTIONS_MAX {
            return Err(CommandError::new(format!(
                "a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions; use a pattern"
            )));
        }
        let mut opened = BTreeMap::new();
        for name in new_names {
            opened.insert(name.clone(), Subscription::open(service, access, selected, kind, name).await?);
        }
        let verb = if kind == SubscriptionKind::Channel { "subscribe" } else { "psubscribe" };
        let confirm = |name: Bytes| {
            self.by_name
                .extend(opened.remove(&name).map(|subscription| ((kind, name.clone()), subscription)));
            Reply::Push(vec![verb.into(), Reply::Bulk(name), Reply::count(self.by_name.len())])
        };
        Ok(Reply::Sequence(names.into_iter().map(confirm).collect()))
    }

    /// Ends the named subscriptions or, without names, all of this kind.
    pub fn unsubscribe(&mut self, kind: SubscriptionKind, mut names: Vec<Bytes>) -> Reply {
        let verb = if kind == SubscriptionKind::Channel { "unsubscribe" } else { "punsubscribe" };
        if names.is_empty() {
            names.extend(
                self.by_name
                    .keys()
                    .filter(|(other_kind, _)| *other_kind == kind)
                    .map(|(_, name)| name.clone()),
            );
        }
        if names.is_empty() {
            return Reply::Push(vec![verb.into(), Reply::Null, Reply::count(self.by_name.len())]);
        }
        let confirm = |name: Bytes| {
            self.by_name.remove(&(kind, name.clone()));
            Reply::Push(vec![verb.into(), Reply::Bulk(name), Reply::count(self.by_name.len())])
        };
        Reply::Sequence(names.into_iter().map(confirm).collect())
    }

    /// Returns the next messages of one subscription, and whether it has ended.
    pub fn poll_messages(&mut self, context: &mut Context<'_>) -> Poll<(Vec<Reply>, bool)> {
        let mut subscriptions: Vec<_> = self.by_name.iter_mut().collect();
        self.turn = (self.turn + 1).checked_rem(subscriptions.len()).unwrap_or(0);
        subscriptions.rotate_left(self.turn);
        for ((_, name), subscription) in subscriptions {
            let Poll::Ready(chunk) = subscription.events.poll_next_unpin(context) else { continue };
            let (mut messages, mut has_ended) = (Vec::new(), chunk.is_none());
            let mut events = chunk.unwrap_or_default();
            while let (Ok(tag), Ok(key_length)) = (events.try_get_u8(), events.try_get_u16()) {
                let key = events.split_to(usize::from(key_length));
                match tag {
                    SET_TAG => messages.extend(subscription.message(name, &key, "set")),
                    DELETE_TAG => messages.extend(subscription.message(name, &key, "del")),
                    EXPIRE_TAG => messages.extend(subscription.message(name, &key, "expired")),
                    tag => has_ended |= tag == END_TAG,
                }
            }
            return Poll::Ready((messages, has_ended));
        }
        Poll::Pending
    }
}

impl Subscription {
    async fn open<S: Service>(
        service: &ServiceHandle<S>,
        access: &Access,
        selected: &Database,
        kind: SubscriptionKind,
        name: &[u8],
    ) -> Result<Self, CommandError> {
        let pattern = (kind == SubscriptionKind::Pattern).then(|| Pattern::parse(name)).transpose()?;
        let literal = pattern.as_ref().map_or_else(|| name.to_vec(), Pattern::literal_prefix);
        let may_match_any_database =
            pattern.is_some() && CHANNEL_START.iter().zip(&literal).all(|(expected, byte)| expected == byte);
        let (prefixes, databases) = match parse_channel(&literal, selected) {
            Some((database, key_name)) => {
                (vec![database.prefix(key_name)], vec![database.seen_from(key_name)])
            }
            // Traefik sends such a pattern, and must not need a token that reads everything.
            None if may_match_any_database => {
                // The subscription would stay silent about keys that a scoped follower does not hold.
                let key_pattern = name.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default();
                access.check_scope(&selected.prefix(&Pattern::parse(key_pattern)?.literal_prefix()))?;
                (access.readable_prefixes(&selected.common_prefix())?, selected.all().collect())
            }
            None => {
                return Err(CommandError::new(
                    "only keyspace notifications are supported, because there is no PUBLISH; use a channel like __keyspace@0__:KEY",
                ));
            }
        };
        let mut streams = Vec::new();
        for prefix in prefixes {
            if prefix.len() > KEY_BYTES_MAX {
                return Err(CommandError::new(format!("a key may have at most {KEY_BYTES_MAX} bytes")));
            }
            streams.push(
                service.watch(access, WatchRequest { prefix, ..WatchRequest::default() }, ENCODER).await?,
            );
        }
        Ok(Self { pattern, databases, events: select_all(streams).boxed() })
    }

    /// Returns the message for a change of `key`, if the subscription matches it.
    fn message(&self, name: &Bytes, key: &[u8], event: &'static str) -> Option<Reply> {
        let mut channels = self.databases.iter().filter_map(|database| {
            let key_name = database.name(key)?;
            Some([format!("__keyspace@{}__:", database.number()).as_bytes(), key_name].concat())
        });
        Some(Reply::Push(match &self.pattern {
            Some(pattern) => {
                let channel = channels.find(|channel| pattern.matches(channel))?;
                vec!["pmessage".into(), Reply::Bulk(name.clone()), Reply::Bulk(channel.into()), event.into()]
            }
            None => vec![
                "message".into(),
                Reply::Bulk(channels.find(|channel| name == channel)?.into()),
                event.into(),
            ],
        }))
    }
}

/// Returns whether a channel or pattern may match a key of database 0.
pub(crate) fn may_cover_database_zero(name: &[u8], selected: &Database) -> bool {
    parse_channel(name, selected).is_none_or(|(database, _)| database.number() == 0)
}

/// Splits `__keyspace@N__:NAME` into its database and name.
fn parse_channel<'a>(channel: &'a [u8], selected: &Database) -> Option<(Database, &'a [u8])> {
    let rest = channel.strip_prefix(CHANNEL_START)?;
    let (number, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
    Some((selected.select(parse_integer(number)?)?, rest.strip_prefix(b"__:")?))
}

//! Who belongs to the cluster: a replicated set of adds and removes, and where each member is reached.
//!
//! A membership is a join: [`Membership::merge`] is commutative, associative and idempotent, so members may
//! exchange memberships in any order and end equal. A removed id never returns; its add and its removal are
//! kept until one time can stand for them ([`Membership::forget`]). Whether two members mean the same membership is told by
//! [`Membership::version`], a hash of the whole set and not a number, since two introducers may each add somebody at one time (H12).
//!
//! Names are unique as far as one member can see. Two introducers cut off from each other can add different
//! ids under one name; both stay members, because dropping one could drop acknowledged writes. The elder
//! add (by time, then id) owns the name in [`Membership::by_name`], and both are shown with the start of their
//! id behind it ([`Membership::shown_name`]), until an operator removes one.
//!
//! Belonging is not liveness: a member that is down is a member. So is one that is leaving: a mark says so, which
//! every member learns with the membership, and which counts in its version: no two members exchange data before
//! both know who is leaving (H38). A mark goes with its member, and never before.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use blake3::Hasher;
use model::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// How many ids, removed ones included, an introducer lets a membership grow to.
pub const IDS_MAX: usize = 1_024;

/// How many ids a membership that arrives may hold. Above [`IDS_MAX`], since introducers cut off from each other
/// may each fill theirs, and what they agree on later must not be refused.
pub const IDS_HARD_MAX: usize = 4 * IDS_MAX;

/// Why a membership or a change of it was refused. The membership is unchanged.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum MembershipError {
    /// Not 1 to 63 bytes of `a-z A-Z 0-9 - _ .`.
    #[error("a node's name is 1 to {NAME_BYTES_MAX} of the characters a-z A-Z 0-9 - _ . and {0:?} is not")]
    Name(String),
    /// Not `host:port`, or over 255 bytes.
    #[error("an address is host:port, at most {ADDRESS_BYTES_MAX} bytes, and {0:?} is not")]
    Address(String),
    /// The id was removed once, and removed ids never return.
    #[error("node {0} was removed from the cluster and can never be a member again")]
    Removed(NodeId),
    /// The id is not one that was ever added.
    #[error("node {0} is not in the roster")]
    Unknown(NodeId),
    /// The membership holds as many ids as it may.
    #[error("a roster holds at most {0} ids, removed ones included")]
    Full(usize),
}

/// How a node became a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Add {
    /// The introducer's clock at the add, on the introducer's disk before the joiner learned of it. All times of
    /// the new member lie above it (H11).
    pub at: Hlc,
    /// The member that let it in; the founder's introducer is the founder.
    pub introducer: NodeId,
    /// Its name, for people; see [`check_name`].
    pub name: String,
}

/// How a node stopped being a member, for ever.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    /// The remover's clock.
    pub at: Hlc,
    /// The member that removed it: itself when it left.
    pub by: NodeId,
}

/// Where a member is reached. Only the member itself changes its contact, and stamps it with its own
/// clock; the one exception is its first, stamped by the introducer with the time of the add.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Contact {
    /// When it was true; the greater stamp wins.
    pub stamp: Hlc,
    /// `host:port` of frames (TCP) and heartbeats (UDP).
    pub gossip: String,
    /// `host:port` of the HTTP API.
    pub http: String,
}

impl Contact {
    /// Whether it names the same addresses, whenever that was stamped.
    pub fn is_same_place(&self, other: &Self) -> bool {
        (&self.gossip, &self.http) == (&other.gossip, &other.http)
    }
}

/// The hash of who belongs: equal versions mean equal adds, removes and marks of leaving. Contacts do not count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MembershipVersion(pub [u8; 16]);

impl MembershipVersion {
    /// Half of it: what a context token carries.
    pub fn short(self) -> u64 {
        (u128::from_be_bytes(self.0) >> 64) as u64
    }
}

impl fmt::Display for MembershipVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for MembershipVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MembershipVersion({self})")
    }
}

/// What a merge changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// An add, a removal, or a member that is leaving now: the version is another.
    pub members: bool,
    /// A contact: the contacts' version is another.
    pub contacts: bool,
}

impl MembershipChange {
    /// Whether anything changed and must be put on disk.
    pub fn any(self) -> bool {
        self.members || self.contacts
    }
}

/// The replicated set of members. Always within its bounds, decoded ones too: see [`Membership::check`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "MembershipForm")]
pub struct Membership {
    adds: BTreeMap<NodeId, Add>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, Contact>,
    /// Members that are leaving, each since a time of its own clock.
    leaving: BTreeMap<NodeId, Hlc>,
}

impl Membership {
    /// The membership of a node that founds, which is reached there: itself alone, its own introducer, added when that was stamped.
    ///
    /// # Errors
    /// Those of [`Membership::add`] and [`Membership::set_contact`].
    pub fn found(id: NodeId, name: &str, contact: Contact) -> Result<Self, MembershipError> {
        let mut membership = Self::default();
        membership.add(id, Add { at: contact.stamp, introducer: id, name: name.to_owned() })?;
        membership.set_contact(id, contact)?;
        Ok(membership)
    }

    /// Adds a member. Adding an id again keeps the earlier add.
    ///
    /// # Errors
    /// A bad name, a removed id, a membership that holds [`IDS_MAX`] ids; the membership is unchanged.
    pub fn add(&mut self, id: NodeId, add: Add) -> Result<MembershipChange, MembershipError> {
        check_name(&add.name)?;
        if self.removes.contains_key(&id) || id == FORGOTTEN {
            return Err(MembershipError::Removed(id));
        }
        if self.adds.len() >= IDS_MAX && !self.adds.contains_key(&id) {
            return Err(MembershipError::Full(IDS_MAX));
        }
        Ok(MembershipChange { members: join_add(&mut self.adds, id, &add), contacts: false })
    }

    /// Removes a member for ever, and forgets its contact. Removing it again keeps the earlier removal.
    ///
    /// # Errors
    /// [`MembershipError::Unknown`] for an id that was never added; the membership is unchanged.
    pub fn remove(&mut self, id: NodeId, removal: Removal) -> Result<MembershipChange, MembershipError> {
        if !self.adds.contains_key(&id) {
            return Err(MembershipError::Unknown(id));
        }
        let members = join_removal(&mut self.removes, id, removal);
        let contacts = self.contacts.remove(&id).is_some();
        self.leaving.remove(&id);
        Ok(MembershipChange { members, contacts })
    }

    /// Notes that a member is leaving, since this time of its own clock. Noting it again keeps the earlier time.
    ///
    /// # Errors
    /// [`MembershipError::Unknown`] for an id that is no member; the membership is unchanged.
    pub fn leave(&mut self, id: NodeId, since: Hlc) -> Result<MembershipChange, MembershipError> {
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange { members: join_leaving(&mut self.leaving, id, since), contacts: false })
    }

    /// Sets where a member is reached, if the stamp is greater than the known one's.
    ///
    /// # Errors
    /// A bad address, or an id that is no member; the membership is unchanged.
    pub fn set_contact(&mut self, id: NodeId, contact: Contact) -> Result<MembershipChange, MembershipError> {
        check_address(&contact.gossip)?;
        check_http(&contact.http)?;
        if !self.contains(id) {
            return Err(MembershipError::Unknown(id));
        }
        Ok(MembershipChange { members: false, contacts: join_contact(&mut self.contacts, id, &contact) })
    }

    /// Takes in all that another membership knows: the join of both.
    ///
    /// # Errors
    /// [`MembershipError::Full`] when both together hold more than [`IDS_HARD_MAX`] ids; this membership is
    /// unchanged.
    pub fn merge(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        self.merge_at(FORGOTTEN, other)
    }

    /// The same at node `me`, which goes on knowing that it was removed, when that is forgotten elsewhere.
    ///
    /// # Errors
    /// Those of [`Membership::merge`].
    pub fn merge_at(&mut self, me: NodeId, other: &Self) -> Result<MembershipChange, MembershipError> {
        if self.forgotten().max(other.forgotten()) == Hlc::ZERO {
            return self.join(other);
        }
        let theirs = self.not_forgotten_of(other);
        let mut merged = self.clone();
        let heard = merged.hear_forgotten(other);
        let joined = merged.join(&theirs)?;
        merged.shed(me);
        *self = merged;
        Ok(MembershipChange {
            members: heard.members || joined.members,
            contacts: heard.contacts || joined.contacts,
        })
    }

    fn join(&mut self, other: &Self) -> Result<MembershipChange, MembershipError> {
        let new = other.adds.keys().filter(|id| !self.adds.contains_key(id)).count();
        if self.adds.len() + new > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        let mut change = MembershipChange::default();
        for (id, add) in &other.adds {
            change.members |= join_add(&mut self.adds, *id, add);
        }
        for (id, removal) in &other.removes {
            change.members |= join_removal(&mut self.removes, *id, *removal);
            change.contacts |= self.contacts.remove(id).is_some();
            self.leaving.remove(id);
        }
        for (id, since) in &other.leaving {
            if !self.removes.contains_key(id) {
                change.members |= join_leaving(&mut self.leaving, *id, *since);
            }
        }
        for (id, contact) in &other.contacts {
            if !self.removes.contains_key(id) {
                change.contacts |= join_contact(&mut self.contacts, *id, contact);
            }
        }
        Ok(change)
    }

    /// The members, ascending by id: added and not removed.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.member_adds().map(|(id, _)| id)
    }

    /// The members, ascending by id, and how each was added.
    pub fn member_adds(&self) -> impl Iterator<Item = (NodeId, &Add)> {
        let adds = self.adds.iter().filter(|(id, _)| !self.removes.contains_key(id));
        adds.map(|(id, add)| (*id, add))
    }

    /// How many members there are.
    pub fn len(&self) -> usize {
        self.members().count()
    }

    /// How many ids there are, removed ones included.
    pub fn ids(&self) -> usize {
        self.adds.len()
    }

    /// Whether nobody belongs: the membership of a node that has not joined yet.
    pub fn is_empty(&self) -> bool {
        self.members().next().is_none()
    }

    /// Whether the id is a member's.
    pub fn contains(&self, id: NodeId) -> bool {
        self.adds.contains_key(&id) && !self.removes.contains_key(&id)
    }

    /// Whether the member is leaving.
    pub fn is_leaving(&self, id: NodeId) -> bool {
        self.leaving.contains_key(&id)
    }

    /// How the id was removed, or none.
    pub fn removal(&self, id: NodeId) -> Option<Removal> {
        self.removes.get(&id).copied()
    }

    /// How the id was added, removed since or not.
    pub fn added(&self, id: NodeId) -> Option<&Add> {
        self.adds.get(&id)
    }

    /// Every id that was removed and is not forgotten, ascending.
    pub fn removed(&self) -> impl Iterator<Item = (NodeId, Removal)> {
        self.removes.iter().filter(|(id, _)| **id != FORGOTTEN).map(|(id, removal)| (*id, *removal))
    }

    /// Whether the id may be one that was removed: it is no member's, and is known as removed, or some are forgotten.
    pub fn may_be_removed(&self, id: NodeId) -> bool {
        self.removes.contains_key(&id) || (!self.adds.contains_key(&id) && self.forgotten() > Hlc::ZERO)
    }

    /// Where the member is reached, when known.
    pub fn contact(&self, id: NodeId) -> Option<&Contact> {
        self.contacts.get(&id)
    }

    /// The name the id was added under, removed since or not.
    pub fn name(&self, id: NodeId) -> Option<&str> {
        self.adds.get(&id).map(|add| add.name.as_str())
    }

    /// The member of this name; of several (see the module's words on names) the one of the elder add.
    pub fn by_name(&self, name: &str) -> Option<NodeId> {
        self.all_by_name(name).into_iter().next()
    }

    /// All members of this name, the elder add first.
    pub fn all_by_name(&self, name: &str) -> Vec<NodeId> {
        let mut found: Vec<(Hlc, NodeId)> = self
            .adds
            .iter()
            .filter(|(id, add)| add.name == name && !self.removes.contains_key(id))
            .map(|(id, add)| (add.at, *id))
            .collect();
        found.sort_unstable();
        found.into_iter().map(|(_, id)| id).collect()
    }

    /// What people see: the name, and where several members have it, `name#` and the first eight digits of
    /// the id. An id that was never added is shown as its digits.
    pub fn shown_name(&self, id: NodeId) -> String {
        let Some(name) = self.name(id) else { return id.to_string() };
        let mut others = self.members().filter(|other| *other != id);
        let shared = self.contains(id) && others.any(|other| self.name(other) == Some(name));
        if shared { with_digits(name, id) } else { name.to_owned() }
    }

    /// All members and what people see of each, ascending by id.
    pub fn shown_names(&self) -> Vec<(NodeId, String)> {
        let named = || self.members().filter_map(|id| Some((id, self.name(id)?)));
        let mut times: BTreeMap<&str, usize> = BTreeMap::new();
        named().for_each(|(_, name)| *times.entry(name).or_default() += 1);
        let shown = |(id, name): (NodeId, &str)| {
            let shared = times.get(name).is_some_and(|times| *times > 1);
            (id, if shared { with_digits(name, id) } else { name.to_owned() })
        };
        named().map(shown).collect()
    }

    /// The version: a hash of all adds and removes, and of who is leaving.
    pub fn version(&self) -> MembershipVersion {
        members_version(&self.adds, &self.removes, &self.leaving)
    }

    /// The same, with the stamps of all members' contacts: each incarnation of a member stamps its own again. Equal ones mean
    /// that the same members are known in the same incarnations.
    pub fn incarnations_version(&self) -> MembershipVersion {
        incarnations_version(self.version(), &self.contacts)
    }

    /// A hash of all contacts, so that peers can tell whether one knows newer addresses.
    pub fn contacts_version(&self) -> MembershipVersion {
        contacts_version(&self.contacts)
    }
}

/// A name that several members have.
fn with_digits(name: &str, id: NodeId) -> String {
    let digits = id.to_string();
    format!("{name}#{}", digits.get(..8).unwrap_or(&digits))
}

/// The earlier add stands. A joiner that asked two introducers has all its times above the later of the two
/// it was told, so the earlier is the safe one to count from.
fn join_add(adds: &mut BTreeMap<NodeId, Add>, id: NodeId, add: &Add) -> bool {
    match adds.get(&id) {
        Some(known) if known <= add => false,
        _ => {
            adds.insert(id, add.clone());
            true
        }
    }
}

/// The earlier removal stands.
fn join_removal(removes: &mut BTreeMap<NodeId, Removal>, id: NodeId, removal: Removal) -> bool {
    match removes.get(&id) {
        Some(known) if *known <= removal => false,
        _ => {
            removes.insert(id, removal);
            true
        }
    }
}

/// The earlier time stands.
fn join_leaving(leaving: &mut BTreeMap<NodeId, Hlc>, id: NodeId, since: Hlc) -> bool {
    match leaving.get(&id) {
        Some(known) if *known <= since => false,
        _ => {
            leaving.insert(id, since);
            true
        }
    }
}

/// The later contact stands; of two with one stamp, which a member never makes, the greater.
fn join_contact(contacts: &mut BTreeMap<NodeId, Contact>, id: NodeId, contact: &Contact) -> bool {
    match contacts.get(&id) {
        Some(known) if known >= contact => false,
        _ => {
            contacts.insert(id, contact.clone());
            true
        }
    }
}

// Forgetting who was removed, so that a cluster whose machines are replaced for ever is let in for ever.
//
// An addition carries its time. Where every member knows all additions up to a time, an id that was added by then and is in
// nobody's membership was removed: that one time stands for all of them. It stands in the membership as one more removed id, which is
// nobody's, so that its form is what it was. Who knows that time takes nothing up that was added by then and is not there, and
// who hears of it for the first time removes what the other one does not have (H49).
//
// So only a whole membership may say it: a part names few ids, and would remove all others.

/// The id that stands for all that are forgotten. No node has it.
pub const FORGOTTEN: NodeId = NodeId(u64::MAX);

/// What people see of whoever removed them.
const BY: &str = "others";

impl Membership {
    /// Up to when additions are forgotten whose members were removed; [`Hlc::ZERO`] where none are.
    pub fn forgotten(&self) -> Hlc {
        self.adds.get(&FORGOTTEN).map_or(Hlc::ZERO, |add| add.at)
    }

    /// Whether an addition is of an id that this membership has forgotten.
    pub fn has_forgotten(&self, id: NodeId, add: &Add) -> bool {
        let upto = self.forgotten();
        upto > Hlc::ZERO && add.at <= upto && self.adds.get(&id).is_none_or(|own| own.at > upto)
    }

    /// How many ids could be forgotten by this time, added and removed by then; and the least time that stands for all of them.
    pub fn forgettable(&self, upto: Hlc) -> (usize, Hlc) {
        let past = self.removed().filter(|(id, removal)| self.is_past(*id, *removal, upto));
        past.fold((0, Hlc::ZERO), |(count, last), (id, removal)| {
            let added = self.adds.get(&id).map_or(Hlc::ZERO, |add| add.at);
            (count + 1, last.max(removal.at).max(added))
        })
    }

    /// What to tell a node that may have been removed and told `theirs`: this membership, which names it even if it has forgotten it.
    /// So that one ends with the same membership as it is told, and a program that knows nothing of forgetting hears of its removal.
    pub fn told_to(&self, id: NodeId, theirs: &Self) -> Self {
        let mut told = self.clone();
        if let Some(add) = theirs.adds.get(&id).filter(|add| self.has_forgotten(id, add)) {
            let gone = Removal { at: self.forgotten(), by: FORGOTTEN };
            told.adds.insert(id, add.clone());
            told.removes.insert(id, theirs.removal(id).unwrap_or(gone));
        }
        told
    }

    /// Forgets who was added and removed by this time, but for `me`. Every member must know all additions up to then.
    pub fn forget(&mut self, upto: Hlc, me: NodeId) {
        self.forgets(upto);
        self.shed(me);
    }

    fn forgets(&mut self, upto: Hlc) {
        if upto > self.forgotten() {
            self.adds.insert(FORGOTTEN, Add { at: upto, introducer: FORGOTTEN, name: BY.to_owned() });
            self.removes.insert(FORGOTTEN, Removal { at: upto, by: FORGOTTEN });
        }
    }

    fn is_past(&self, id: NodeId, removal: Removal, upto: Hlc) -> bool {
        removal.at <= upto && self.adds.get(&id).is_some_and(|add| add.at <= upto)
    }

    /// Takes out what is forgotten. A node that was removed itself goes on knowing that.
    fn shed(&mut self, me: NodeId) {
        let upto = self.forgotten();
        if upto == Hlc::ZERO {
            return;
        }
        let past = |(id, removal): &(NodeId, Removal)| *id != me && self.is_past(*id, *removal, upto);
        let gone: Vec<NodeId> = self.removed().filter(past).map(|(id, _)| id).collect();
        for id in gone {
            self.adds.remove(&id);
            self.removes.remove(&id);
        }
    }

    /// Removes whom another membership has forgotten.
    fn hear_forgotten(&mut self, other: &Self) -> MembershipChange {
        let at = other.forgotten();
        let rises = at > self.forgotten();
        let gone: Vec<NodeId> =
            self.adds.iter().filter(|(id, add)| other.has_forgotten(**id, add)).map(|(id, _)| *id).collect();
        let mut change = MembershipChange { members: rises, contacts: false };
        for id in gone {
            let removed = self.remove(id, Removal { at, by: FORGOTTEN }).unwrap_or_default();
            change.members |= removed.members;
            change.contacts |= removed.contacts;
        }
        self.forgets(at);
        change
    }

    /// What another membership says of ids that this one has not forgotten.
    fn not_forgotten_of(&self, other: &Self) -> Self {
        let mut theirs = other.clone();
        for (id, add) in &other.adds {
            if *id == FORGOTTEN || self.has_forgotten(*id, add) {
                theirs.adds.remove(id);
                theirs.removes.remove(id);
                theirs.contacts.remove(id);
                theirs.leaving.remove(id);
            }
        }
        theirs
    }
}

// What a membership from outside must look like, and the bytes its versions are hashed over.

/// The longest name of a node, bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// The longest address, `host:port`, bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// A membership as it was decoded, not looked at yet.
#[derive(Deserialize)]
pub(crate) struct MembershipForm {
    adds: BTreeMap<NodeId, Add>,
    removes: BTreeMap<NodeId, Removal>,
    contacts: BTreeMap<NodeId, Contact>,
    leaving: BTreeMap<NodeId, Hlc>,
}

impl TryFrom<MembershipForm> for Membership {
    type Error = MembershipError;

    fn try_from(form: MembershipForm) -> Result<Self, MembershipError> {
        let MembershipForm { adds, removes, contacts, leaving } = form;
        let membership = Self { adds, removes, contacts, leaving };
        membership.check()?;
        Ok(membership)
    }
}

impl Membership {
    /// Whether this membership keeps the rules that every membership made here keeps: bounds, names, addresses,
    /// no removal, contact or leaving of an id that was never added, no contact or leaving of a removed one. Decoding
    /// calls it, so a membership that exists has passed.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn check(&self) -> Result<(), MembershipError> {
        if self.adds.len() > IDS_HARD_MAX {
            return Err(MembershipError::Full(IDS_HARD_MAX));
        }
        self.adds.values().try_for_each(|add| check_name(&add.name))?;
        if let Some(id) = self.removes.keys().find(|id| !self.adds.contains_key(id)) {
            return Err(MembershipError::Unknown(*id));
        }
        if self.contains(FORGOTTEN) {
            return Err(MembershipError::Removed(FORGOTTEN));
        }
        for (id, contact) in &self.contacts {
            check_address(&contact.gossip)?;
            check_http(&contact.http)?;
            if !self.contains(*id) {
                return Err(MembershipError::Unknown(*id));
            }
        }
        match self.leaving.keys().find(|id| !self.contains(**id)) {
            Some(id) => Err(MembershipError::Unknown(*id)),
            None => Ok(()),
        }
    }
}

/// Checks a node's name: 1 to [`NAME_BYTES_MAX`] bytes of `a-z A-Z 0-9 - _ .`.
///
/// # Errors
/// [`MembershipError::Name`], with at most its first 64 characters.
pub fn check_name(name: &str) -> Result<(), MembershipError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(MembershipError::Name(start_of(name)))
}

/// Checks an address: `host:port`, at most [`ADDRESS_BYTES_MAX`] bytes of printable ASCII, a host without
/// `/ @ # ?`, one with colons in brackets, a port of 1 to 65535.
///
/// # Errors
/// [`MembershipError::Address`], with at most its first 64 characters.
pub fn check_address(address: &str) -> Result<(), MembershipError> {
    let good = address.len() <= ADDRESS_BYTES_MAX
        && address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port));
    if good { Ok(()) } else { Err(MembershipError::Address(start_of(address))) }
}

/// Checks where clients reach a node: an address, behind `https://` where it serves that.
///
/// # Errors
/// As [`check_address`].
pub fn check_http(address: &str) -> Result<(), MembershipError> {
    check_address(address.strip_prefix("https://").unwrap_or(address))
}

fn is_host(host: &str) -> bool {
    let inner = match host.strip_prefix('[') {
        Some(rest) => match rest.strip_suffix(']') {
            Some(inner) => inner,
            None => return false,
        },
        None if host.contains(':') => return false,
        None => host,
    };
    !inner.is_empty()
        && inner
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b'@' | b'#' | b'?' | b'[' | b']'))
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Enough of a bad text to recognise it by, and no more: it comes from outside.
fn start_of(text: &str) -> String {
    text.chars().take(64).collect()
}

fn members_version(
    adds: &BTreeMap<NodeId, Add>,
    removes: &BTreeMap<NodeId, Removal>,
    leaving: &BTreeMap<NodeId, Hlc>,
) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster members 2");
    count(&mut hasher, adds.len());
    for (id, add) in adds {
        number(&mut hasher, id.0);
        time(&mut hasher, add.at);
        number(&mut hasher, add.introducer.0);
        text(&mut hasher, &add.name);
    }
    count(&mut hasher, removes.len());
    for (id, removal) in removes {
        number(&mut hasher, id.0);
        time(&mut hasher, removal.at);
        number(&mut hasher, removal.by.0);
    }
    count(&mut hasher, leaving.len());
    for (id, since) in leaving {
        number(&mut hasher, id.0);
        time(&mut hasher, *since);
    }
    finish(&hasher)
}

fn incarnations_version(
    members: MembershipVersion,
    contacts: &BTreeMap<NodeId, Contact>,
) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster lives 1");
    hasher.update(&members.0);
    for (id, contact) in contacts {
        number(&mut hasher, id.0);
        time(&mut hasher, contact.stamp);
    }
    finish(&hasher)
}

fn contacts_version(contacts: &BTreeMap<NodeId, Contact>) -> MembershipVersion {
    let mut hasher = Hasher::new_derive_key("mangrove roster contacts 1");
    count(&mut hasher, contacts.len());
    for (id, contact) in contacts {
        number(&mut hasher, id.0);
        time(&mut hasher, contact.stamp);
        text(&mut hasher, &contact.gossip);
        text(&mut hasher, &contact.http);
    }
    finish(&hasher)
}

fn finish(hasher: &Hasher) -> MembershipVersion {
    let mut version = [0; 16];
    hasher.finalize_xof().fill(&mut version);
    MembershipVersion(version)
}

fn number(hasher: &mut Hasher, n: u64) {
    hasher.update(&n.to_le_bytes());
}

fn time(hasher: &mut Hasher, at: Hlc) {
    number(hasher, at.as_u64());
}

fn count(hasher: &mut Hasher, n: usize) {
    number(hasher, n as u64);
}

fn text(hasher: &mut Hasher, text: &str) {
    count(hasher, text.len());
    hasher.update(text.as_bytes());
}

// Parts of a membership: all that is known of some ids, which is a membership itself.

impl Membership {
    /// All that is known of these ids. What is forgotten is for whole memberships to say.
    pub fn of(&self, ids: &BTreeSet<NodeId>) -> Self {
        fn part<T: Clone>(all: &BTreeMap<NodeId, T>, ids: &BTreeSet<NodeId>) -> BTreeMap<NodeId, T> {
            let ids = ids.iter().filter(|id| **id != FORGOTTEN);
            ids.filter_map(|id| Some((*id, all.get(id)?.clone()))).collect()
        }
        Self {
            adds: part(&self.adds, ids),
            removes: part(&self.removes, ids),
            contacts: part(&self.contacts, ids),
            leaving: part(&self.leaving, ids),
        }
    }

    /// The ids of which something else is known than in a membership that this one came from by merges and changes.
    pub fn differing(&self, before: &Self) -> BTreeSet<NodeId> {
        let mut ids = others(&self.adds, &before.adds);
        ids.append(&mut others(&self.removes, &before.removes));
        ids.append(&mut others(&self.contacts, &before.contacts));
        ids.append(&mut others(&self.leaving, &before.leaving));
        ids
    }

    /// What a merge of this other one would change.
    pub fn lacks_of(&self, other: &Self) -> MembershipChange {
        if self.forgotten().max(other.forgotten()) > Hlc::ZERO {
            // One that cannot be merged says why when that is tried.
            return self.clone().merge(other).unwrap_or(MembershipChange { members: true, contacts: false });
        }
        let stays = |id: &NodeId| !self.removes.contains_key(id);
        let earlier = |known: Option<bool>| known.unwrap_or(true);
        let adds = other.adds.iter().any(|(id, add)| earlier(self.adds.get(id).map(|known| known > add)));
        let removes =
            other.removes.iter().any(|(id, gone)| earlier(self.removes.get(id).map(|known| known > gone)));
        let leaving = other
            .leaving
            .iter()
            .any(|(id, since)| stays(id) && earlier(self.leaving.get(id).map(|known| known > since)));
        let contacts = other
            .contacts
            .iter()
            .any(|(id, contact)| stays(id) && earlier(self.contacts.get(id).map(|known| known < contact)));
        MembershipChange { members: adds || removes || leaving, contacts }
    }
}

/// The ids in `now` that are not the same in `before`.
fn others<T: PartialEq>(now: &BTreeMap<NodeId, T>, before: &BTreeMap<NodeId, T>) -> BTreeSet<NodeId> {
    now.iter().filter(|(id, of)| before.get(id) != Some(of)).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(millis: u64) -> Hlc {
        Hlc::new(millis, 0)
    }

    fn add(name: &str, introducer: u64, millis: u64) -> Add {
        Add { at: at(millis), introducer: NodeId(introducer), name: name.to_owned() }
    }

    fn contact(host: &str, millis: u64) -> Contact {
        Contact { stamp: at(millis), gossip: format!("{host}:7711"), http: format!("{host}:7710") }
    }

    fn founded() -> Membership {
        Membership::found(NodeId(1), "one", contact("a", 10)).unwrap()
    }

    #[test]
    fn a_removed_id_never_returns() {
        let mut membership = founded();
        membership.add(NodeId(2), add("two", 1, 20)).unwrap();
        membership.set_contact(NodeId(2), contact("b", 21)).unwrap();
        let before = membership.clone();
        membership.remove(NodeId(2), Removal { at: at(30), by: NodeId(1) }).unwrap();
        assert!(!membership.contains(NodeId(2)));
        assert_eq!(membership.contact(NodeId(2)), None);
        assert_eq!(membership.add(NodeId(2), add("two", 1, 40)), Err(MembershipError::Removed(NodeId(2))));
        assert_eq!(
            membership.set_contact(NodeId(2), contact("b", 41)),
            Err(MembershipError::Unknown(NodeId(2)))
        );
        assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
        assert!(!membership.contains(NodeId(2)));
        assert_eq!(membership.name(NodeId(2)), Some("two"));
        assert_eq!(membership.members().collect::<Vec<_>>(), [NodeId(1)]);
    }

    #[test]
    fn who_is_leaving_counts_in_the_version_until_it_is_gone() {
        let mut membership = founded();
        membership.add(NodeId(2), add("two", 1, 20)).unwrap();
        let before = membership.clone();
        assert!(membership.leave(NodeId(2), at(30)).unwrap().members);
        assert!(
            membership.is_leaving(NodeId(2))
                && membership.contains(NodeId(2))
                && !membership.is_leaving(NodeId(1))
        );
        assert_ne!(membership.version(), before.version());
        assert_eq!(membership.leave(NodeId(2), at(31)), Ok(MembershipChange::default()));
        assert_eq!(membership.leave(NodeId(9), at(31)), Err(MembershipError::Unknown(NodeId(9))));
        assert!(!membership.merge(&before).unwrap().any(), "a mark stays");
        membership.remove(NodeId(2), Removal { at: at(40), by: NodeId(2) }).unwrap();
        assert!(!membership.is_leaving(NodeId(2)));
        let mut late = before;
        late.leave(NodeId(2), at(30)).unwrap();
        assert!(!membership.merge(&late).unwrap().any());
        late.merge(&membership).unwrap();
        assert_eq!((late.version(), late.is_leaving(NodeId(2))), (membership.version(), false));
    }

    #[test]
    fn two_adds_at_one_time_make_two_versions() {
        let (mut a, mut b) = (founded(), founded());
        a.add(NodeId(4), add("d", 1, 20)).unwrap();
        b.add(NodeId(5), add("e", 1, 20)).unwrap();
        assert_ne!(a.version(), b.version());
        let (had_a, had_b) = (a.clone(), b.clone());
        assert!(a.merge(&had_b).unwrap().members);
        assert!(b.merge(&had_a).unwrap().members);
        assert_eq!(a.version(), b.version());
        assert_eq!(a.len(), 3);
    }

    #[test]
    fn contacts_are_a_version_of_their_own() {
        let mut membership = founded();
        let version = membership.version();
        let contacts = membership.contacts_version();
        assert!(membership.set_contact(NodeId(1), contact("a", 11)).unwrap().contacts);
        assert_eq!(membership.version(), version);
        assert_ne!(membership.contacts_version(), contacts);
        let newest = membership.contacts_version();
        assert!(!membership.set_contact(NodeId(1), contact("older", 10)).unwrap().any());
        assert_eq!(membership.contacts_version(), newest);
    }

    #[test]
    fn each_incarnation_of_a_member_is_another_version() {
        let mut membership = founded();
        membership.set_contact(NodeId(1), contact("a", 11)).unwrap();
        let (members, lives) = (membership.version(), membership.incarnations_version());
        assert!(!membership.set_contact(NodeId(1), contact("elsewhere", 11)).unwrap().members);
        membership.set_contact(NodeId(1), contact("a", 12)).unwrap();
        assert_eq!(membership.version(), members);
        assert_ne!(membership.incarnations_version(), lives);
    }

    #[test]
    fn a_name_clash_keeps_both_and_the_elder_owns_the_name() {
        let (mut a, mut b) = (founded(), founded());
        a.add(NodeId(9 << 32), add("web", 1, 30)).unwrap();
        b.add(NodeId(0xabcd_ef01 << 32), add("web", 1, 20)).unwrap();
        a.merge(&b).unwrap();
        assert_eq!(a.len(), 3);
        assert_eq!(a.by_name("web"), Some(NodeId(0xabcd_ef01 << 32)));
        assert_eq!(a.shown_name(NodeId(0xabcd_ef01 << 32)), "web#abcdef01");
        assert_eq!(a.shown_name(NodeId(9 << 32)), "web#00000009");
        assert_eq!(a.shown_name(NodeId(1)), "one");
        a.remove(NodeId(9 << 32), Removal { at: at(40), by: NodeId(1) }).unwrap();
        assert_eq!(a.shown_name(NodeId(0xabcd_ef01 << 32)), "web");
        assert_eq!(a.shown_name(NodeId(77)), "000000000000004d");
        assert_eq!(a.by_name("nobody"), None);
    }

    #[test]
    fn names_and_addresses_are_checked() {
        for good in ["a", "node-1", "A_b.c", &"x".repeat(63)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in ["", " ", "a b", "ä", "a/b", "a\n", &"x".repeat(64)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
        for good in ["127.0.0.1:7711", "node1:1", "[::1]:65535", "a.example.com:80"] {
            assert_eq!(check_address(good), Ok(()), "{good}");
        }
        let long = format!("{}:80", "x".repeat(253));
        for bad in [
            "", "a", ":80", "a:", "a:0", "a:65536", "a:+80", "::1:80", "[::1:80", "[]:80", "a b:80",
            "a/b:80", "a@b:80", &long,
        ] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
        assert_eq!(check_http("https://n1.example:7710"), Ok(()));
        assert!(check_http("https://https://n1:7710").is_err() && check_http("http://n1:7710").is_err());
    }

    #[test]
    fn an_introducer_stops_at_the_bound_and_a_merge_above_it() {
        let fill = |from: u64| {
            let mut membership = founded();
            for id in from..from + IDS_MAX as u64 - 1 {
                membership.add(NodeId(id), add("x", 1, id)).unwrap();
            }
            membership
        };
        let mut membership = fill(1_000);
        assert_eq!(membership.add(NodeId(2), add("x", 1, 1)), Err(MembershipError::Full(IDS_MAX)));
        assert!(membership.add(NodeId(1_000), add("x", 1, 1)).unwrap().members);
        for part in 2..=4 {
            membership.merge(&fill(part * 10_000)).unwrap();
        }
        let before = membership.clone();
        assert_eq!(membership.merge(&fill(90_000)), Err(MembershipError::Full(IDS_HARD_MAX)));
        assert_eq!(membership, before);
    }

    fn encode(membership: &Membership) -> Vec<u8> {
        bincode::serde::encode_to_vec(membership, bincode::config::standard()).unwrap()
    }

    fn decode(bytes: &[u8]) -> Result<Membership, String> {
        let config = bincode::config::standard().with_limit::<65_536>();
        bincode::serde::decode_from_slice(bytes, config)
            .map(|(membership, _)| membership)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn what_breaks_a_rule_is_refused_when_decoded() {
        let mut good = founded();
        good.set_contact(NodeId(1), contact("a", 11)).unwrap();
        assert_eq!(decode(&encode(&good)), Ok(good.clone()));
        let bad_name = Membership { adds: [(NodeId(1), add("a b", 1, 1))].into(), ..Membership::default() };
        let ghost = Membership {
            removes: [(NodeId(3), Removal { at: at(1), by: NodeId(1) })].into(),
            ..good.clone()
        };
        let stray = Membership { contacts: [(NodeId(3), contact("a", 1))].into(), ..good.clone() };
        let mut address = good.clone();
        address.contacts.get_mut(&NodeId(1)).unwrap().http = "nowhere".to_owned();
        for bad in [bad_name, ghost, stray, address] {
            assert!(decode(&encode(&bad)).is_err(), "{bad:?}");
        }
    }

    #[derive(Clone, Debug)]
    enum Change {
        Add(u64, u64, u64),
        Remove(u64, u64),
        Leave(u64, u64),
        Contact(u64, u64, u8),
    }

    fn memberships() -> impl Strategy<Value = Membership> {
        let id = 1..6_u64;
        let change = prop_oneof![
            3 => (id.clone(), 1..4_u64, 1..20_u64).prop_map(|(id, name, t)| Change::Add(id, name, t)),
            1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Remove(id, t)),
            1 => (id.clone(), 1..20_u64).prop_map(|(id, t)| Change::Leave(id, t)),
            2 => (id, 1..20_u64, any::<u8>()).prop_map(|(id, t, host)| Change::Contact(id, t, host)),
        ];
        prop::collection::vec(change, 0..20).prop_map(|changes| {
            let mut membership = Membership::default();
            for change in changes {
                // A change that the membership refuses is part of the test too.
                let _ = match change {
                    Change::Add(id, name, t) => {
                        membership.add(NodeId(id), add(&format!("n{name}"), t % 3, t))
                    }
                    Change::Remove(id, t) => {
                        membership.remove(NodeId(id), Removal { at: at(t), by: NodeId(t % 4) })
                    }
                    Change::Leave(id, t) => membership.leave(NodeId(id), at(t)),
                    Change::Contact(id, t, host) => {
                        membership.set_contact(NodeId(id), contact(&format!("h{host}"), t))
                    }
                };
            }
            membership
        })
    }

    fn joined(a: &Membership, b: &Membership) -> Membership {
        let mut both = a.clone();
        both.merge(b).unwrap();
        both
    }

    #[test]
    fn one_time_stands_for_all_that_were_removed() {
        let mut membership = founded();
        for id in 2..=5 {
            membership.add(NodeId(id), add(&format!("n{id}"), 1, 10 * id)).unwrap();
        }
        let before = membership.clone();
        for id in [2, 3, 5] {
            membership.remove(NodeId(id), Removal { at: at(60), by: NodeId(1) }).unwrap();
        }
        assert_eq!(membership.forgettable(at(59)), (0, at(0)));
        assert_eq!(membership.forgettable(at(70)), (3, at(60)));
        membership.forget(at(60), NodeId(1));
        assert_eq!(
            (membership.members().collect::<Vec<_>>(), membership.removed().count()),
            (vec![NodeId(1), NodeId(4)], 0)
        );
        assert_eq!(decode(&encode(&membership)), Ok(membership.clone()));
        // An old disk brings nobody back, and learns who is gone; it goes on knowing that it is one of them.
        assert_eq!(membership.merge(&before), Ok(MembershipChange::default()));
        let mut old = before.clone();
        assert!(old.merge_at(NodeId(3), &membership).unwrap().members);
        assert_eq!((old.len(), old.removed().map(|(id, _)| id).collect::<Vec<_>>()), (2, vec![NodeId(3)]));
        assert_eq!(old.merge_at(NodeId(3), &membership), Ok(MembershipChange::default()));
        assert_eq!(old.shown_name(old.removal(NodeId(3)).unwrap().by), "others");
        assert_eq!(membership.told_to(NodeId(3), &old), old, "or the two would tell each other for ever");
        assert!(membership.told_to(NodeId(3), &before).removal(NodeId(3)).is_some());
        assert_eq!(membership.told_to(NodeId(4), &before), membership);
        // Who is added later is a member, and its removal is remembered for a while.
        membership.add(NodeId(6), add("n6", 1, 70)).unwrap();
        let with = membership.clone();
        membership.remove(NodeId(6), Removal { at: at(80), by: NodeId(1) }).unwrap();
        assert!(!membership.merge(&with).unwrap().any() && membership.removal(NodeId(6)).is_some());
        // A part of it removes nobody, and no node has the id that stands for the others.
        let part = with.of(&with.differing(&before));
        assert_eq!(before.clone().merge(&part).map(|_| part.forgotten()), Ok(Hlc::ZERO));
        assert_eq!(founded().add(FORGOTTEN, add("x", 1, 1)), Err(MembershipError::Removed(FORGOTTEN)));
    }

    /// What three members may know of one history, in which each id was added at a time of its own, and some were removed. Whoever
    /// forgets knows all additions up to then.
    fn forgetful() -> impl Strategy<Value = [Membership; 3]> {
        const IDS: usize = 10;
        let removals = prop::collection::vec(prop::option::of(1..30_u64), IDS);
        let knows = || (0..=IDS as u64 + 3, prop::collection::vec(any::<(bool, bool)>(), IDS));
        (removals, [knows(), knows(), knows()]).prop_map(|(removals, all)| {
            all.map(|(upto, knows)| {
                let mut membership = Membership::default();
                for (id, (removal, (is_known, hears))) in (1..).zip(removals.iter().zip(knows)) {
                    if id <= upto || is_known {
                        membership.add(NodeId(id), add(&format!("n{id}"), 1, id)).unwrap();
                        if let Some(after) = removal.filter(|_| hears) {
                            membership
                                .remove(NodeId(id), Removal { at: at(id + after), by: NodeId(1) })
                                .unwrap();
                        }
                    }
                }
                membership.forget(at(upto), FORGOTTEN);
                membership
            })
        })
    }

    proptest! {
        #[test]
        fn merge_is_a_join_where_some_have_forgotten([a, b, c] in forgetful()) {
            prop_assert_eq!(joined(&a, &a), a.clone());
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(joined(&a, &b).check(), Ok(()));
            let (mut both, lacks) = (a.clone(), a.lacks_of(&b));
            let change = both.merge(&b).unwrap();
            prop_assert_eq!((change.members, lacks.members), (both.version() != a.version(), change.members));
            for (id, _) in a.removed().chain(b.removed()) {
                prop_assert!(!both.contains(id));
            }
        }

        #[test]
        fn merge_is_a_join(a in memberships(), b in memberships(), c in memberships()) {
            prop_assert_eq!(joined(&a, &a), a.clone());
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(joined(&a, &b).check(), Ok(()));
        }

        #[test]
        fn a_merge_says_what_it_changed(a in memberships(), b in memberships()) {
            let mut both = a.clone();
            let change = both.merge(&b).unwrap();
            prop_assert_eq!(change.members, both.version() != a.version());
            prop_assert_eq!(change.contacts, both.contacts_version() != a.contacts_version());
            prop_assert_eq!(both.merge(&b), Ok(MembershipChange::default()));
        }

        #[test]
        fn what_a_merge_would_change_is_known_without_it(a in memberships(), b in memberships()) {
            let (lacks, change) = (a.lacks_of(&b), a.clone().merge(&b).unwrap());
            prop_assert_eq!((lacks.members, lacks.any()), (change.members, change.any()));
        }

        #[test]
        fn what_is_new_is_a_membership_that_brings_one_up_to_date(a in memberships(), b in memberships()) {
            let after = joined(&a, &b);
            let news = after.of(&after.differing(&a));
            prop_assert_eq!(news.check(), Ok(()));
            prop_assert_eq!(joined(&a, &news), after.clone());
            prop_assert_eq!(after.of(&after.differing(&after)), Membership::default());
        }

        #[test]
        fn no_removed_id_is_a_member_after_any_merge(a in memberships(), b in memberships()) {
            let both = joined(&a, &b);
            for (id, _) in a.removed().chain(b.removed()) {
                prop_assert!(!both.contains(id));
            }
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&bytes);
        }
    }
}

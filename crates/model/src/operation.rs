//! The operations that clients apply to counters, hashes, sets and TTLs, and their outcomes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::{Contents, Expiry, Hash, Value, ValueType};

/// One operation on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// What the operation does.
    pub action: Action,
    /// The operation is skipped unless the key meets this condition.
    pub condition: Condition,
    /// The operation fails if the key has a value of another type.
    pub required_type: Option<ValueType>,
    /// Whether the outcome includes the value from before the operation.
    pub returns_previous: bool,
    /// Whether a majority of the members decides the outcome, so that the operation takes effect in one order with the
    /// key's conditional writes. Otherwise, or with local consistency, the coordinator's entry determines it.
    pub is_decided: bool,
}

impl From<Action> for Operation {
    /// Creates an unconditional operation, which requires the type that the action applies to.
    fn from(action: Action) -> Self {
        let required_type = match action {
            Action::Increment { .. } => Some(ValueType::String),
            Action::SetFields(_) | Action::RemoveFields(_) => Some(ValueType::Hash),
            Action::AddElements(_) | Action::RemoveElements(_) => Some(ValueType::Set),
            Action::Read
            | Action::Replace { .. }
            | Action::Delete
            | Action::UpdateTtl(_)
            | Action::ExtendTtl { .. } => None,
        };
        Self {
            returns_previous: action == Action::Read,
            action,
            condition: Condition::Always,
            required_type,
            is_decided: false,
        }
    }
}

impl Operation {
    /// Returns the operation with [`Self::is_decided`] set.
    #[must_use]
    pub fn decided(self) -> Self {
        Self { is_decided: true, ..self }
    }

    /// Returns whether the operation can change the key.
    pub fn is_write(&self) -> bool {
        self.action != Action::Read
    }

    /// Returns the names of the only fields or elements on which the outcome depends, or `None` if it depends on all.
    pub fn inspected_names(&self) -> Option<BTreeSet<&[u8]>> {
        if self.returns_previous || self.condition.inspects_name() {
            return None;
        }
        Some(match &self.action {
            Action::SetFields(fields) => fields.iter().map(|(name, _)| &name[..]).collect(),
            Action::RemoveFields(names) | Action::AddElements(names) | Action::RemoveElements(names) => {
                names.iter().map(|name| &name[..]).collect()
            }
            Action::Read
            | Action::Replace { .. }
            | Action::Delete
            | Action::Increment { .. }
            | Action::UpdateTtl(_)
            | Action::ExtendTtl { .. } => BTreeSet::new(),
        })
    }

    /// Returns whether the outcome contains the key's value or confirms a guess of it, so that the client needs the permission to read.
    pub fn reveals_value(&self) -> bool {
        self.returns_previous
            || matches!(self.action, Action::Increment { .. })
            || self.condition.compares_value()
    }
}

/// The effect of an operation. Each variant states the meaning of [`Outcome::number`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Changes nothing. The number is 1 if the key has a value.
    Read,
    /// Replaces everything that the coordinator holds. The number is 1.
    Replace {
        /// The new value. A counter is stored as its decimal text.
        contents: Contents,
        /// The TTL of the new value.
        ttl: NewTtl,
    },
    /// Deletes everything that the coordinator holds. The number is 1 if the key had a value.
    Delete,
    /// Adds to a counter. The number is the coordinator's new value.
    Increment {
        /// The amount to add, which may be negative.
        by: i64,
        /// The TTL to set if the key has none yet.
        initial_ttl: Option<Duration>,
    },
    /// Changes the TTL without rewriting the value. `None` removes the TTL. The number is 1 if the key has a value.
    UpdateTtl(Option<Duration>),
    /// Adds to the remaining TTL. A value without a TTL stays as it is. The number is 1 if the key has a value.
    ExtendTtl {
        /// The milliseconds to add, which may be negative.
        by_ms: i64,
        /// Whether the value is deleted if no time would remain. Otherwise it then keeps its TTL.
        may_delete: bool,
    },
    /// Sets fields of a hash, given as names and values. The number counts the new fields.
    SetFields(Vec<(Bytes, Bytes)>),
    /// Removes fields from a hash. The number counts those that existed.
    RemoveFields(Vec<Bytes>),
    /// Adds elements to a set. The number counts the new elements.
    AddElements(Vec<Bytes>),
    /// Removes elements from a set. The number counts those that existed.
    RemoveElements(Vec<Bytes>),
}

impl Action {
    /// Returns the approximate number of bytes that the action adds, or `None` if it can only free space.
    pub fn added_bytes(&self) -> Option<usize> {
        let field_bytes = |name: &Bytes, value: &Bytes| name.len() + value.len();
        Some(match self {
            Self::Read | Self::Delete | Self::RemoveFields(_) | Self::RemoveElements(_) => return None,
            Self::Increment { .. } | Self::UpdateTtl(_) | Self::ExtendTtl { .. } => 0,
            Self::SetFields(fields) => fields.iter().map(|(name, value)| field_bytes(name, value)).sum(),
            Self::AddElements(elements) => elements.iter().map(Bytes::len).sum(),
            Self::Replace { contents, .. } => match contents {
                Contents::Plain { bytes, .. } => bytes.len(),
                Contents::Counter(_) => 0,
                Contents::Hash(fields) => fields.iter().map(|(name, value)| field_bytes(name, value)).sum(),
                Contents::Set(elements) => elements.iter().map(Bytes::len).sum(),
            },
        })
    }
}

/// One field of a hash or one element of a set, by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A field of a hash.
    Field(Bytes),
    /// An element of a set.
    Element(Bytes),
}

impl Part {
    /// Returns the name of the field or element.
    pub fn name(&self) -> &Bytes {
        let (Self::Field(name) | Self::Element(name)) = self;
        name
    }

    /// Returns `field` or `element`, which are also the names of the HTTP parameters.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Field(_) => "field",
            Self::Element(_) => "element",
        }
    }

    /// Returns the type of the values that have such parts.
    pub fn value_type(&self) -> ValueType {
        match self {
            Self::Field(_) => ValueType::Hash,
            Self::Element(_) => ValueType::Set,
        }
    }

    /// Returns the action that writes the part. An element has no value, so it ignores `value`.
    pub fn into_write(self, value: Bytes) -> Action {
        match self {
            Self::Field(name) => Action::SetFields(vec![(name, value)]),
            Self::Element(name) => Action::AddElements(vec![name]),
        }
    }

    /// Returns the action that removes the part.
    pub fn into_removal(self) -> Action {
        match self {
            Self::Field(name) => Action::RemoveFields(vec![name]),
            Self::Element(name) => Action::RemoveElements(vec![name]),
        }
    }
}

/// The TTL of a value that replaces another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewTtl {
    /// The value does not expire.
    None,
    /// The value expires when the replaced one would have.
    Keep,
    /// The value expires after this time.
    After(Duration),
}

/// A condition on the key's value. It can hold on two members at once, unless [`Operation::is_decided`] is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The condition always holds.
    Always,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key's value has this [`Value::hash`].
    Unchanged(Hash),
    /// The key's value consists of these bytes. A counter is compared as its decimal text.
    Equals(Bytes),
    /// The key has no field with this name.
    FieldAbsent(Bytes),
    /// The key has a value without a TTL.
    WithoutTtl,
    /// The key has a value with a TTL.
    WithTtl,
    /// The key has a value that expires in less than this time.
    ExpiresSooner(Duration),
    /// The key has a value that expires in more than this time, or never.
    ExpiresLater(Duration),
    /// All of these conditions hold.
    All(Vec<Condition>),
}

impl Condition {
    /// Returns whether a key with this value meets the condition at `now_ms`, in Unix milliseconds.
    pub fn is_met_by(&self, value: Option<&Value>, now_ms: u64) -> bool {
        let remaining = || value.map(|value| value.ttl.expiry.remaining(now_ms).unwrap_or(Duration::MAX));
        match self {
            Self::Always => true,
            Self::Absent => value.is_none(),
            Self::Present => value.is_some(),
            Self::Unchanged(hash) => value.is_some_and(|value| value.hash == *hash),
            Self::Equals(expected) => match value.map(|value| &value.contents) {
                Some(Contents::Plain { bytes, .. }) => bytes == expected,
                Some(Contents::Counter(number)) => number.to_string() == *expected,
                Some(Contents::Hash(_) | Contents::Set(_)) | None => false,
            },
            Self::FieldAbsent(name) => value.is_none_or(|value| value.contents.part(name).is_none()),
            Self::WithoutTtl => value.is_some_and(|value| value.ttl.expiry == Expiry::NEVER),
            Self::WithTtl => value.is_some_and(|value| value.ttl.expiry != Expiry::NEVER),
            Self::ExpiresSooner(ttl) => remaining().is_some_and(|remaining| remaining < *ttl),
            Self::ExpiresLater(ttl) => remaining().is_some_and(|remaining| remaining > *ttl),
            Self::All(conditions) => conditions.iter().all(|condition| condition.is_met_by(value, now_ms)),
        }
    }

    fn inspects_name(&self) -> bool {
        match self {
            Self::All(conditions) => conditions.iter().any(Self::inspects_name),
            condition => matches!(condition, Self::FieldAbsent(_)),
        }
    }

    fn compares_value(&self) -> bool {
        match self {
            Self::All(conditions) => conditions.iter().any(Self::compares_value),
            condition => matches!(condition, Self::Equals(_)),
        }
    }
}

/// The result of an operation that did not fail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// A number whose meaning depends on the [`Action`]. It is 0 if the condition was not met.
    pub number: i64,
    /// The value from before the operation, if there was one and [`Operation::returns_previous`] is set.
    pub previous: Option<Value>,
    /// The time for which the value had yet to live before the operation, if it had a TTL.
    pub previous_ttl: Option<Duration>,
}

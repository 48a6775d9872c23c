//! Translates a request into a [`Command`], which says what to do and how to reply. This module performs no I/O.

mod arguments;
mod collections;
mod connection;
mod keys;
mod locks;
mod scripts;
mod strings;
mod table;
mod unsupported;

use bytes::Bytes;
use model::{Action, HowMany, Key, Operation, Outcome, ValueType};
use service::{Access, AccessError, Permission, Step};

pub(crate) use self::scripts::{extend_request, has_unsafe_fallback, release_request};
pub use self::table::command_names;
pub(crate) use self::table::{COMMANDS, CommandSpec, Flag, look_up};
pub(crate) use self::unsupported::watch_refusal;
use crate::database::{Database, Section};
use crate::error::CommandError;
use crate::notifications::SubscriptionKind;
use crate::pattern::Pattern;
use crate::reply::{Protocol, Reply};
use crate::retries::is_unrepeatable;

type Translated = Result<Command, CommandError>;

pub(crate) enum Command {
    Data(DataCommand),
    Session(SessionCommand),
    /// The reply depends only on the arguments.
    Reply(Reply),
    Exec,
}

/// A command that accesses keys.
pub(crate) enum DataCommand {
    Key(KeyCommand),
    Atomic(AtomicCommand),
    Range(RangeCommand),
}

/// A command that reads through or deletes the keys of a database.
pub(crate) enum RangeCommand {
    Keys(KeyFilter),
    Scan { cursor: u64, filter: KeyFilter, type_name: Option<Bytes>, count: usize },
    Count(Database),
    Flush(Vec<Database>),
}

/// One operation on one key.
pub(crate) struct KeyCommand {
    pub key: Key,
    pub operation: Operation,
    pub to_reply: ToReply,
}

/// Builds the reply to one operation. A transaction that starts again calls it again.
pub(crate) type ToReply = Box<dyn Fn(Outcome) -> Reply + Send + Sync>;
/// Builds the reply to a command from the replies to its steps.
pub(crate) type Combine = fn(Vec<Reply>) -> Reply;

/// A command that runs as a transaction, or as a part of one.
pub(crate) struct AtomicCommand {
    pub steps: Vec<(Step, ToReply)>,
    pub combine: Combine,
}

impl AtomicCommand {
    pub fn is_write(&self) -> bool {
        self.steps.iter().any(|(step, _)| step.is_write())
    }

    pub fn is_unrepeatable(&self) -> bool {
        self.steps.iter().any(|(step, _)| match step {
            Step::Apply(_, operation) => is_unrepeatable(operation),
            Step::Rename { .. } => true,
        })
    }

    fn single(step: Step, to_reply: ToReply) -> Self {
        Self { steps: vec![(step, to_reply)], combine: |mut replies| replies.pop().unwrap_or(Reply::Null) }
    }
}

impl From<KeyCommand> for AtomicCommand {
    fn from(KeyCommand { key, operation, to_reply }: KeyCommand) -> Self {
        Self::single(Step::Apply(key, operation), to_reply)
    }
}

/// The keys of a database whose names match a pattern.
pub(crate) struct KeyFilter {
    pub database: Database,
    pub pattern: Pattern,
}

/// A command that uses or changes the state of its connection.
pub(crate) enum SessionCommand {
    Ping(Option<Bytes>),
    Auth(Credentials),
    Hello(Hello),
    Select(Database),
    Quit,
    SetName(Bytes),
    GetName,
    ClientId,
    Info(Vec<Bytes>),
    Multi,
    Discard,
    Watch(Key),
    Unwatch,
    Subscribe(SubscriptionKind, Vec<Bytes>),
    Unsubscribe(SubscriptionKind, Vec<Bytes>),
}

pub(crate) struct Credentials {
    pub password: Bytes,
    /// The consistency level that the user name selects.
    pub w: HowMany,
}

#[derive(Default)]
pub(crate) struct Hello {
    pub protocol: Option<Protocol>,
    pub credentials: Option<Credentials>,
    pub name: Option<Bytes>,
}

impl DataCommand {
    pub fn is_write(&self) -> bool {
        match self {
            Self::Key(command) => command.operation.is_write(),
            Self::Atomic(command) => command.is_write(),
            Self::Range(command) => matches!(command, RangeCommand::Flush(_)),
        }
    }

    pub fn is_unrepeatable(&self) -> bool {
        match self {
            Self::Key(command) => is_unrepeatable(&command.operation),
            Self::Atomic(command) => command.is_unrepeatable(),
            Self::Range(_) => false,
        }
    }

    /// Checks all permissions in advance, so that a command is never refused halfway. The service checks them again.
    pub fn check_access(&self, access: &Access) -> Result<(), AccessError> {
        match self {
            Self::Key(command) => access.check_operation(&command.key, &command.operation),
            Self::Atomic(command) => command.steps.iter().try_for_each(|(step, _)| step.check_access(access)),
            Self::Range(command) => command.check_access(access),
        }
    }
}

impl RangeCommand {
    fn check_access(&self, access: &Access) -> Result<(), AccessError> {
        match self {
            Self::Keys(filter) | Self::Scan { filter, .. } => {
                access.check_prefix(Permission::Read, &filter.prefix())
            }
            Self::Count(database) => access.check_prefix(Permission::Read, &database.prefix(b"")),
            Self::Flush(databases) => databases
                .iter()
                .try_for_each(|database| access.check_prefix(Permission::Write, &database.prefix(b""))),
        }
    }
}

impl KeyCommand {
    fn new(
        key: Key,
        operation: impl Into<Operation>,
        to_reply: impl Fn(Outcome) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self { key, operation: operation.into(), to_reply: Box::new(to_reply) }
    }
}

impl KeyFilter {
    pub fn new(database: &Database, pattern: Pattern) -> Self {
        Self { database: database.seen_from(&pattern.literal_prefix()), pattern }
    }

    pub fn sections(&self) -> Vec<Section> {
        self.database.sections(&self.pattern.literal_prefix())
    }

    /// Returns the start of all matching keys in the store.
    pub fn prefix(&self) -> Vec<u8> {
        self.database.prefix(&self.pattern.literal_prefix())
    }
}

fn on_key(
    key: Key,
    operation: impl Into<Operation>,
    to_reply: impl Fn(Outcome) -> Reply + Send + Sync + 'static,
) -> Translated {
    Ok(Command::Data(DataCommand::Key(KeyCommand::new(key, operation, to_reply))))
}

fn on_range(command: RangeCommand) -> Translated {
    Ok(Command::Data(DataCommand::Range(command)))
}

/// Combines commands on several keys. A single one stays a [`KeyCommand`], which needs no transaction.
fn on_each_key(commands: Vec<KeyCommand>, combine: Combine) -> Translated {
    match <[KeyCommand; 1]>::try_from(commands) {
        Ok([KeyCommand { key, operation, to_reply }]) => {
            on_key(key, operation, move |outcome| combine(vec![to_reply(outcome)]))
        }
        Err(commands) => {
            let steps = commands
                .into_iter()
                .map(|command| (Step::Apply(command.key, command.operation), command.to_reply));
            Ok(Command::Data(DataCommand::Atomic(AtomicCommand { steps: steps.collect(), combine })))
        }
    }
}

/// Returns the operation that reads a value of this type.
fn read(value_type: ValueType) -> Operation {
    Operation { required_type: Some(value_type), ..Action::Read.into() }
}

/// Returns the operation that only checks whether a key exists.
fn check_existence() -> Operation {
    Operation { returns_previous: false, ..Action::Read.into() }
}

fn reply_with_number(outcome: Outcome) -> Reply {
    Reply::Integer(outcome.number)
}

pub(crate) fn scan_reply(next_cursor: u64, items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::Bulk(next_cursor.to_string().into()), Reply::Array(items)])
}

//! Queues the commands between `MULTI` and `EXEC`, and runs those on keys as one atomic step.

use std::collections::BTreeSet;

use bytes::Bytes;
use model::{Action, Key, Operation};
use service::{Service, Step};

use super::{REQUEST_BYTES_MAX, Session, request_bytes, request_too_long};
use crate::commands::{AtomicCommand, Command, CommandSpec, DataCommand, Flag, RangeCommand, SessionCommand};
use crate::database::Database;
use crate::error::{CommandError, ErrorPrefix, TRANSACTIONS_UPGRADE_STEP};
use crate::reply::Reply;

/// The commands between `MULTI` and `EXEC`.
pub(super) struct Transaction {
    /// The commands are translated only when they run, because some depend on the time.
    pub requests: Vec<(&'static CommandSpec, Vec<Bytes>)>,
    pub bytes: usize,
    /// The database that the next queued command will use.
    pub database: Database,
    contents: Contents,
    /// Whether a command was refused. `EXEC` then runs none.
    has_failed: bool,
}

/// The kinds of commands that a transaction has queued. A [`RangeCommand`] would hold the store's lock for too long, so
/// it must be able to run before or after the atomic step.
#[derive(Default)]
struct Contents {
    has_key_command: bool,
    has_write: bool,
    has_unrepeatable_write: bool,
    has_listing_after_write: bool,
    has_flush: bool,
    returns_value: bool,
    deletes_key: bool,
    /// Whether a majority decides the operations that ask for it.
    uses_majority: bool,
    decided_keys: BTreeSet<Key>,
    renamed_keys: BTreeSet<Key>,
}

impl Contents {
    fn add(&mut self, command: &DataCommand) -> Result<(), CommandError> {
        self.has_unrepeatable_write |= command.is_unrepeatable();
        match command {
            DataCommand::Key(command) => self.add_operation(&command.key, &command.operation),
            DataCommand::Atomic(command) => command.steps.iter().try_for_each(|(step, _)| match step {
                Step::Apply(key, operation) => self.add_operation(key, operation),
                Step::Rename { .. } => step.keys().try_for_each(|key| self.add_renamed_key(key)),
            }),
            DataCommand::Range(RangeCommand::Flush(_)) => {
                self.has_flush = true;
                self.check_flush()
            }
            DataCommand::Range(_) => {
                self.has_listing_after_write |= self.has_write;
                Ok(())
            }
        }
    }

    fn add_renamed_key(&mut self, key: &Key) -> Result<(), CommandError> {
        if self.decided_keys.contains(key) {
            return Err(renames_decided_key());
        }
        self.renamed_keys.insert(key.clone());
        self.add_operation(key, &Action::Delete.into())
    }

    fn add_operation(&mut self, key: &Key, operation: &Operation) -> Result<(), CommandError> {
        if operation.is_decided && self.uses_majority {
            if self.renamed_keys.contains(key) {
                return Err(renames_decided_key());
            }
            self.decided_keys.insert(key.clone());
        }
        if operation.is_write() && self.has_listing_after_write {
            return Err(not_atomic("KEYS, SCAN or DBSIZE between two writes"));
        }
        self.has_key_command = true;
        self.has_write |= operation.is_write();
        self.returns_value |= operation.returns_previous;
        self.deletes_key |= operation.action == Action::Delete;
        self.check_flush()
    }

    fn check_flush(&self) -> Result<(), CommandError> {
        if self.has_flush && self.has_key_command {
            return Err(not_atomic("FLUSHDB or FLUSHALL together with commands on keys"));
        }
        Ok(())
    }
}

/// A command of a transaction, from `EXEC` until the atomic step has succeeded.
enum Pending {
    Atomic,
    Done(Reply),
    Later(Box<Command>),
}

impl Transaction {
    pub fn is_unrepeatable(&self) -> bool {
        self.contents.has_unrepeatable_write
    }

    /// Returns whether a value may be gone once it has been read, so that the client cannot repeat the read.
    pub fn may_return_deleted_value(&self) -> bool {
        self.contents.returns_value && self.contents.deletes_key
    }
}

impl<S: Service> Session<S> {
    pub(super) fn begin_transaction(&mut self) {
        let uses_majority = self.uses_majority();
        self.transaction = Some(Transaction {
            requests: Vec::new(),
            bytes: 0,
            database: self.database.clone(),
            contents: Contents { uses_majority, ..Contents::default() },
            has_failed: false,
        });
    }

    pub(super) fn fail_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            (transaction.has_failed, transaction.requests, transaction.bytes) = (true, Vec::new(), 0);
            transaction.contents = Contents::default();
        }
    }

    /// Adds a command to the transaction. As in Redis, a missing permission fails the whole transaction, but an invalid
    /// argument fails only its command. A command that only Mangrove refuses fails the whole transaction too.
    pub(super) fn queue(
        &mut self,
        spec: &'static CommandSpec,
        arguments: Vec<Bytes>,
    ) -> Result<Reply, CommandError> {
        if let Some(transaction) = self.transaction.as_mut().filter(|transaction| !transaction.has_failed) {
            match spec.translate(arguments.clone(), &transaction.database) {
                Ok(Command::Data(command)) => {
                    command.check_access(self.access.as_ref().map_err(Clone::clone)?)?;
                    transaction.contents.add(&command)?;
                }
                Ok(Command::Session(SessionCommand::Select(database))) => transaction.database = database,
                Err(error) if error.prefix == ErrorPrefix::Refused => return Err(error),
                _ => {}
            }
            transaction.bytes += request_bytes(&arguments);
            if transaction.bytes > REQUEST_BYTES_MAX {
                return Err(request_too_long());
            }
            transaction.requests.push((spec, arguments));
            self.charge_input(0)?;
        }
        Ok(Reply::Status("QUEUED"))
    }

    /// Runs a transaction. The commands that change the connection's state wait for the atomic step, which may be refused.
    pub(super) async fn exec(&mut self) -> Result<Reply, CommandError> {
        let transaction = self.transaction.take().ok_or_else(|| CommandError::new("EXEC without MULTI"))?;
        let watch = self.watch.take();
        if transaction.has_failed {
            return Err(transaction_aborted(" previous errors."));
        }
        if let Some(watch) = watch {
            return self.exec_watched(watch, transaction).await;
        }
        if self.forwarding.is_some() && transaction.requests.iter().any(|(spec, _)| spec.has(Flag::Write)) {
            return self.forward_transaction(transaction).await;
        }
        let (commands, atomic_commands) = self.prepare(transaction).await;
        let mut atomic_replies =
            self.keyspace()?.run_transaction(atomic_commands).await.map_err(to_exec_error)?.into_iter();
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            match command {
                Pending::Atomic => replies.extend(atomic_replies.next()),
                Pending::Done(reply) => replies.push(reply),
                Pending::Later(command) => replies.push(self.run(*command).await.into()),
            }
        }
        Ok(Reply::Array(replies))
    }

    /// Translates the commands, and runs the range commands that precede the first write to a key.
    async fn prepare(&mut self, transaction: Transaction) -> (Vec<Pending>, Vec<AtomicCommand>) {
        let mut commands = Vec::with_capacity(transaction.requests.len());
        let mut atomic_commands = Vec::new();
        let mut database = self.database.clone();
        let mut has_write = false;
        for (spec, arguments) in transaction.requests {
            let mut add_atomic = |command: AtomicCommand| {
                let is_write = command.is_write();
                atomic_commands.push(command);
                is_write
            };
            commands.push(match spec.translate(arguments, &database) {
                Ok(Command::Data(DataCommand::Key(command))) => {
                    has_write |= add_atomic(command.into());
                    Pending::Atomic
                }
                Ok(Command::Data(DataCommand::Atomic(command))) => {
                    has_write |= add_atomic(command);
                    Pending::Atomic
                }
                Ok(command @ Command::Data(DataCommand::Range(_))) if !has_write => {
                    Pending::Done(self.run(command).await.into())
                }
                Ok(command) => {
                    if let Command::Session(SessionCommand::Select(selected)) = &command {
                        database = selected.clone();
                    }
                    Pending::Later(Box::new(command))
                }
                Err(error) => Pending::Done(Reply::Error(error)),
            });
        }
        (commands, atomic_commands)
    }
}

/// Redis reports a transaction that it refuses as aborted. A failure of the node keeps its prefix, which tells the client
/// whether to retry.
fn to_exec_error(error: CommandError) -> CommandError {
    match error.prefix {
        ErrorPrefix::Refused => transaction_aborted(&format!(": {} {}", error.prefix.name(), error.message)),
        _ => error,
    }
}

fn not_atomic(what: &str) -> CommandError {
    CommandError::refused(format!(
        "a transaction with {what} cannot be atomic; send that command outside MULTI ({TRANSACTIONS_UPGRADE_STEP})"
    ))
}

/// A majority decides each key by itself, so it cannot move a value between two keys.
fn renames_decided_key() -> CommandError {
    CommandError::refused(
        "a transaction cannot RENAME a key for which a majority decides a command, such as SET with NX or INCR; send \
         RENAME outside MULTI, or sign in with the user name 'local'",
    )
}

pub(super) fn transaction_aborted(reason: &str) -> CommandError {
    CommandError::with_prefix(ErrorPrefix::ExecAbort, format!("Transaction discarded because of{reason}"))
}

//! Decides which commands of a session a follower forwards, and puts their replies in order.

use bytes::Bytes;
use model::Action;
use service::Service;

use super::{Session, Transaction, request_bytes};
use crate::commands::{Command, CommandSpec, DataCommand, Flag, RangeCommand, SessionCommand};
use crate::error::CommandError;
use crate::forwarding::invalid_response;
use crate::forwarding::wire::{self, Mode, PIPELINE_BYTES_MAX, PIPELINE_COMMANDS_MAX};
use crate::memory::MemoryCharge;
use crate::reply::Reply;

/// The seed reads the keys of each command on several keys from a majority by itself, which takes a round trip.
const ATOMIC_COMMANDS_MAX: usize = 32;

/// Consecutive writes, which share one round trip to the seed.
pub(super) struct ForwardQueue {
    commands: Vec<Vec<Bytes>>,
    bytes: usize,
    /// The number of commands on several keys.
    atomic_count: usize,
    memory: MemoryCharge,
}

impl<S: Service> Session<S> {
    /// Checks a write, and queues it for forwarding. Unless this fails, the reply reaches the output later.
    pub(super) async fn defer_forwarding(
        &mut self,
        spec: &CommandSpec,
        arguments: Vec<Bytes>,
    ) -> Result<(), CommandError> {
        // A command that returns a value ends its pipeline, which keeps the response small. So does a flush, because the
        // follower waits until the database is empty.
        let mut ends_pipeline = false;
        let mut is_atomic = false;
        if let Command::Data(command) = spec.translate(arguments.clone(), &self.database)? {
            command.check_access(self.access.as_ref().map_err(Clone::clone)?)?;
            is_atomic = matches!(command, DataCommand::Atomic(_));
            ends_pipeline = match command {
                DataCommand::Key(command) if command.operation.returns_previous => {
                    // The value may be gone afterwards, so its reply cannot be refused then. A counter's reply is small.
                    if !matches!(command.operation.action, Action::Increment { .. }) {
                        self.output.reserve(self.server.service.limits().value_bytes_max)?;
                    }
                    true
                }
                command => matches!(command, DataCommand::Range(RangeCommand::Flush(_))),
            };
        }
        // The queue takes over the charge for this command.
        self.charge_input(0)?;
        let memory = self.new_request_charge();
        let queue = self.forward_queue.get_or_insert(ForwardQueue {
            commands: Vec::new(),
            bytes: 0,
            atomic_count: 0,
            memory,
        });
        queue.bytes += request_bytes(&arguments);
        queue.memory.set(queue.bytes)?;
        queue.commands.push(arguments);
        queue.atomic_count += usize::from(is_atomic);
        ends_pipeline |= queue.atomic_count >= ATOMIC_COMMANDS_MAX;
        if ends_pipeline || queue.commands.len() >= PIPELINE_COMMANDS_MAX || queue.bytes >= PIPELINE_BYTES_MAX
        {
            self.forward_deferred().await;
        }
        Ok(())
    }

    pub(super) async fn forward_deferred(&mut self) {
        let Some(queue) = self.forward_queue.take().filter(|queue| !queue.commands.is_empty()) else {
            return;
        };
        let count = queue.commands.len();
        let replies = self.forward(Mode::Pipeline, queue.commands).await;
        self.output.push_all(&replies.unwrap_or_else(|error| vec![Reply::Error(error); count]));
    }

    /// Forwards all commands on data, so that the transaction's reads see its writes. The other commands run here.
    pub(super) async fn forward_transaction(
        &mut self,
        transaction: Transaction,
    ) -> Result<Reply, CommandError> {
        if transaction.may_return_deleted_value() {
            self.output.reserve(self.server.service.limits().value_bytes_max)?;
        }
        let forwarded = transaction.requests.iter().filter(|(spec, _)| spec.is_forwardable());
        let forwarded: Vec<_> = forwarded.map(|(_, arguments)| arguments.clone()).collect();
        let mut forwarded_replies = match self.forward(Mode::Transaction, forwarded).await?.pop() {
            Some(Reply::Array(replies)) => replies.into_iter(),
            Some(Reply::Error(error)) => return Err(error),
            _ => return Err(invalid_response()),
        };
        let mut replies = Vec::with_capacity(transaction.requests.len());
        for (spec, arguments) in transaction.requests {
            let command = spec.translate(arguments, &self.database);
            if !spec.is_forwardable() {
                replies.push(async { self.run(command?).await }.await.into());
                continue;
            }
            if let Ok(Command::Session(SessionCommand::Select(database))) = command {
                self.database = database;
            }
            let reply = forwarded_replies.next().ok_or_else(invalid_response)?;
            // The client must learn the result of a write, whereas it can repeat a read.
            replies.push(if spec.has(Flag::Write) {
                self.output.admit_unchecked(reply)
            } else {
                self.output.admit(reply).into()
            });
        }
        Ok(Reply::Array(replies))
    }

    async fn forward(&mut self, mode: Mode, commands: Vec<Vec<Bytes>>) -> Result<Vec<Reply>, CommandError> {
        let access = self.access.as_ref().map_err(Clone::clone)?;
        let forwarding = self
            .forwarding
            .as_mut()
            .ok_or_else(|| CommandError::unavailable("this node is not a follower"))?;
        let reply_count = if mode == Mode::Pipeline { commands.len() } else { 1 };
        let body = wire::encode_request(mode, &self.database, &self.server.options, commands);
        forwarding.send(&self.server.service, access, self.w, body, reply_count).await
    }
}

//! Decides which commands of a session a follower forwards, and puts their replies in order.

use bytes::Bytes;
use model::{Action, Key};
use service::Service;

use super::{Session, Transaction, request_bytes};
use crate::commands::{Command, CommandSpec, DataCommand, Flag, RangeCommand, SessionCommand};
use crate::error::CommandError;
use crate::forwarding::invalid_response;
use crate::forwarding::wire::{self, Mode, PIPELINE_BYTES_MAX, PIPELINE_COMMANDS_MAX};
use crate::memory::MemoryCharge;
use crate::reply::Reply;
use crate::write_group::{self, shares_round_trips};

/// The seed reads the keys of each command on several keys from a majority by itself, which takes a round trip.
const ATOMIC_COMMANDS_MAX: usize = 32;
/// The limit on the steps of a request with a deadline, until the connection has seen how fast the seed is.
pub(super) const INITIAL_STEPS_MAX: usize = 2;

/// Consecutive commands on single keys that the member runs in one step.
struct Group {
    is_decided: bool,
    last_key: Key,
    len: usize,
}

/// Consecutive writes, which share one round trip to the seed.
pub(super) struct ForwardQueue {
    commands: Vec<Vec<Bytes>>,
    bytes: usize,
    /// The number of commands on several keys.
    atomic_count: usize,
    /// The number of steps in which the member will run the commands, as [`crate::retries`] defines them.
    step_count: usize,
    last_group: Option<Group>,
    is_unrepeatable: bool,
    memory: MemoryCharge,
}

impl ForwardQueue {
    fn needs_new_step(&self, command: &DataCommand) -> bool {
        let (Some(group), DataCommand::Key(command)) = (&self.last_group, command) else { return true };
        group.len >= write_group::COMMANDS_MAX
            || command.operation.returns_previous
            || !shares_round_trips(group.is_decided, &group.last_key, command)
    }

    fn count(&mut self, command: &DataCommand) {
        if self.needs_new_step(command) {
            (self.step_count, self.last_group) = (self.step_count + 1, None);
        }
        if let DataCommand::Key(command) = command {
            let (is_decided, len) = self
                .last_group
                .take()
                .map_or((command.operation.is_decided, 0), |group| (group.is_decided, group.len));
            self.last_group = Some(Group { is_decided, last_key: command.key.clone(), len: len + 1 });
        }
        self.atomic_count += usize::from(matches!(command, DataCommand::Atomic(_)));
        self.is_unrepeatable |= command.is_unrepeatable();
    }
}

impl<S: Service> Session<S> {
    /// Checks a write, and queues it for forwarding. Unless this fails, the reply reaches the output later.
    pub(super) async fn defer_forwarding(
        &mut self,
        spec: &CommandSpec,
        arguments: Vec<Bytes>,
    ) -> Result<(), CommandError> {
        let Command::Data(command) = spec.translate(arguments.clone(), &self.database)? else {
            return Err(CommandError::new("this command cannot be forwarded"));
        };
        command.check_access(self.access.as_ref().map_err(Clone::clone)?)?;
        if self.would_miss_deadline(&command) || self.output.retry_guard.refuses(command.is_unrepeatable()) {
            self.forward_deferred().await;
        }
        // A command that returns a value ends its pipeline, which keeps the response small. So does a flush, because the
        // follower waits until the database is empty.
        let mut ends_pipeline = match &command {
            DataCommand::Key(command) if command.operation.returns_previous => {
                // The value may be gone afterwards, so its reply cannot be refused then. A counter's reply is small.
                if !matches!(command.operation.action, Action::Increment { .. }) {
                    self.output.reserve(self.server.service.limits().value_bytes_max)?;
                }
                true
            }
            command => matches!(command, DataCommand::Range(RangeCommand::Flush(_))),
        };
        // The queue takes over the charge for this command.
        self.charge_input(0)?;
        let memory = self.new_request_charge();
        let queue = self.forward_queue.get_or_insert(ForwardQueue {
            commands: Vec::new(),
            bytes: 0,
            atomic_count: 0,
            step_count: 0,
            last_group: None,
            is_unrepeatable: false,
            memory,
        });
        queue.bytes += request_bytes(&arguments);
        queue.memory.set(queue.bytes)?;
        queue.commands.push(arguments);
        queue.count(&command);
        ends_pipeline |= queue.atomic_count >= ATOMIC_COMMANDS_MAX;
        ends_pipeline |= self.output.retry_guard.refuses(queue.is_unrepeatable);
        if ends_pipeline || queue.commands.len() >= PIPELINE_COMMANDS_MAX || queue.bytes >= PIPELINE_BYTES_MAX
        {
            self.forward_deferred().await;
        }
        Ok(())
    }

    /// The member replies to all commands of a request at once, so a request with a deadline must stay short.
    fn would_miss_deadline(&self, command: &DataCommand) -> bool {
        let Some(queue) = &self.forward_queue else { return false };
        let has_deadline = queue.is_unrepeatable
            || command.is_unrepeatable()
            || self.output.retry_guard.has_unrepeatable_write();
        has_deadline
            && queue.step_count + usize::from(queue.needs_new_step(command)) > self.forwarded_steps_max
    }

    pub(super) async fn forward_deferred(&mut self) {
        let Some(queue) = self.forward_queue.take().filter(|queue| !queue.commands.is_empty()) else {
            return;
        };
        let count = queue.commands.len();
        let replies = self.forward(Mode::Pipeline, queue.commands, queue.is_unrepeatable).await;
        if queue.is_unrepeatable
            && let (Ok(_), Some(forwarding)) = (&replies, &self.forwarding)
        {
            let step_micros = forwarding.response_time.as_micros() / queue.step_count.max(1) as u128;
            let steps = (self.output.retry_guard.decision_timeout() / 3).as_micros() / step_micros.max(1);
            self.forwarded_steps_max = usize::try_from(steps).unwrap_or(usize::MAX).max(1);
        }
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
        let mut replies = self.forward(Mode::Transaction, forwarded, transaction.is_unrepeatable()).await?;
        let mut forwarded_replies = match replies.pop() {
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

    pub(super) async fn forward(
        &mut self,
        mode: Mode,
        commands: Vec<Vec<Bytes>>,
        is_unrepeatable: bool,
    ) -> Result<Vec<Reply>, CommandError> {
        let access = self.access.as_ref().map_err(Clone::clone)?;
        let forwarding = self
            .forwarding
            .as_mut()
            .ok_or_else(|| CommandError::unavailable("this node is not a follower"))?;
        let reply_count = if mode == Mode::Pipeline { commands.len() } else { 1 };
        let body = wire::encode_request(mode, &self.database, &self.server.options, commands);
        let deadline = self.output.retry_guard.begin_step(is_unrepeatable, self.w)?;
        let result = forwarding.send(&self.server.service, access, self.w, body, reply_count, deadline).await;
        self.output.retry_guard.end_step();
        result
    }
}

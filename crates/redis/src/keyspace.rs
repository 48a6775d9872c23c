//! Runs the commands that access keys.

mod atomic;
mod ranges;

use std::pin::pin;

use listener::Requester;
use model::{Action, HowMany, Key, Operation, Outcome};
use service::{Access, MemoryPermit, Service, ServiceError, UpdateRequest, WriteOptions};
use tokio::task::coop::consume_budget;

pub(crate) use self::ranges::count_keys;
use crate::Server;
use crate::commands::{AtomicCommand, DataCommand, KeyCommand};
use crate::error::CommandError;
use crate::forwarding::Forwarding;
use crate::forwarding::wire::WriteReport;
use crate::memory::MemoryCharge;
use crate::output::Output;
use crate::reply::Reply;
use crate::retries::{is_unrepeatable, overdue, until};

/// A client's view of the store during one command.
pub(crate) struct Keyspace<'a, S> {
    pub server: &'a Server<S>,
    pub access: &'a Access,
    pub w: HowMany,
    pub client: &'a Requester,
    pub output: &'a mut Output,
    /// Covers the latest read, until its reply has been charged to the output.
    pub read_memory: MemoryPermit,
    pub forwarding: Option<&'a mut Forwarding>,
    pub write_report: Option<&'a mut WriteReport>,
}

impl<S: Service> Keyspace<'_, S> {
    pub async fn run(&mut self, command: DataCommand) -> Result<Reply, CommandError> {
        if !command.is_write() {
            return self.run_without_deadline(command).await;
        }
        let deadline = self.output.retry_guard.begin_step(command.is_unrepeatable(), self.w)?;
        let result = until(deadline, pin!(self.run_without_deadline(command))).await;
        self.end_step(result)
    }

    /// Runs the commands on keys of a `MULTI`.
    pub async fn run_transaction(
        &mut self,
        commands: Vec<AtomicCommand>,
    ) -> Result<Vec<Reply>, CommandError> {
        if !commands.iter().any(AtomicCommand::is_write) {
            return self.run_atomically(commands).await;
        }
        let deadline = self
            .output
            .retry_guard
            .begin_step(commands.iter().any(AtomicCommand::is_unrepeatable), self.w)?;
        let result = until(deadline, pin!(self.run_atomically(commands))).await;
        self.end_step(result)
    }

    /// Runs the commands of a [`crate::write_group::WriteGroup`].
    pub async fn run_writes(&mut self, commands: Vec<KeyCommand>) -> Result<Vec<Reply>, CommandError> {
        let is_unrepeatable = commands.iter().any(|command| is_unrepeatable(&command.operation));
        let deadline = self.output.retry_guard.begin_step(is_unrepeatable, self.w)?;
        let result = until(deadline, pin!(self.apply_writes(commands))).await;
        self.end_step(result)
    }

    fn end_step<T>(&mut self, result: Option<Result<T, CommandError>>) -> Result<T, CommandError> {
        self.output.retry_guard.end_step();
        result.ok_or_else(overdue)?
    }

    async fn run_without_deadline(&mut self, command: DataCommand) -> Result<Reply, CommandError> {
        match command {
            DataCommand::Key(command) => self.run_on_key(command).await,
            // This future is large, so boxing it keeps the common one small.
            command => Box::pin(self.run_on_many_keys(command)).await,
        }
    }

    async fn run_on_many_keys(&mut self, command: DataCommand) -> Result<Reply, CommandError> {
        command.check_access(self.access)?;
        match command {
            DataCommand::Key(command) => self.run_on_key(command).await,
            DataCommand::Atomic(command) => {
                Ok(self.run_atomically(vec![command]).await?.pop().ok_or_else(missing_outcome)?)
            }
            DataCommand::Range(command) => self.run_on_range(command).await,
        }
    }

    fn charge_request(&self, bytes: usize) -> Result<MemoryCharge, CommandError> {
        let mut memory = MemoryCharge::new(&self.server.options.limits.request_memory, self.client.clone());
        memory.set(bytes)?;
        Ok(memory)
    }

    async fn apply_writes(&mut self, commands: Vec<KeyCommand>) -> Result<Vec<Reply>, CommandError> {
        let describes_key = self.write_report.is_some();
        let mut updates = Vec::with_capacity(commands.len());
        let mut converters = Vec::with_capacity(commands.len());
        for KeyCommand { key, operation, to_reply } in commands {
            converters.push((key.clone(), grows_collection(&operation), to_reply));
            updates.push(UpdateRequest { key, operation, options: WriteOptions::default(), describes_key });
        }
        let timeout = self.output.retry_guard.decision_timeout();
        let pending = self.server.service.start_updates(self.access, self.w, timeout, updates).await?;
        self.output.hold_for(pending.acknowledgement);
        let replies =
            pending.responses.into_iter().zip(converters).map(|(response, (key, names_key, to_reply))| {
                let response = response?;
                if let (Some(report), Some(dot)) = (&mut self.write_report, response.key_state.dot) {
                    report.record_write(key.clone(), dot);
                }
                let outcome = response
                    .outcome
                    .map_err(|error| CommandError::from(error).naming(names_key.then_some(&key)))?;
                self.output.admit(to_reply(outcome))
            });
        Ok(replies.map(Reply::from).collect())
    }

    async fn run_on_key(
        &mut self,
        KeyCommand { key, operation, to_reply }: KeyCommand,
    ) -> Result<Reply, CommandError> {
        let is_destructive = returns_removed_value(&operation);
        if is_destructive {
            self.reserve_for_value()?;
        }
        let outcome = self.apply(key, operation).await?;
        self.admit(to_reply(outcome), is_destructive)
    }

    /// A command that returns the value which it removes must be refused before it runs, or the value would be lost.
    fn reserve_for_value(&mut self) -> Result<(), CommandError> {
        self.output.reserve(self.server.service.limits().value_bytes_max)
    }

    fn admit(&mut self, reply: Reply, is_destructive: bool) -> Result<Reply, CommandError> {
        if is_destructive { Ok(self.output.admit_unchecked(reply)) } else { self.output.admit(reply) }
    }

    pub async fn apply(&mut self, key: Key, operation: Operation) -> Result<Outcome, CommandError> {
        self.read_memory = None;
        // An update rarely waits, so a long pipeline would otherwise keep other connections from running.
        consume_budget().await;
        if let Some(forwarding) = &mut self.forwarding {
            forwarding.check_readable(&key, self.output.retry_guard.deadline()).await?;
        }
        let reported_key = self.write_report.is_some().then(|| key.clone());
        let named_key = grows_collection(&operation).then(|| key.clone());
        let timeout = operation.is_decided.then_some(self.output.retry_guard.decision_timeout());
        let request = UpdateRequest {
            key,
            operation,
            options: WriteOptions { w: self.w, timeout, ..WriteOptions::default() },
            describes_key: reported_key.is_some(),
        };
        let is_write = request.is_write();
        let pending = self.server.service.start_update(self.access, request).await?;
        if !is_write && let Ok(outcome) = &pending.response.outcome {
            self.server.options.metrics.record_read(outcome.number == 1);
        }
        if let (Some(report), Some(key), Some(dot)) =
            (&mut self.write_report, reported_key, pending.response.key_state.dot)
        {
            report.record_write(key, dot);
        }
        self.output.hold_for(pending.acknowledgement);
        self.read_memory = pending.memory;
        pending.response.outcome.map_err(|error| CommandError::from(error).naming(named_key.as_ref()))
    }
}

fn missing_outcome() -> ServiceError {
    ServiceError::Internal { reason: "an update has no outcome".into() }
}

fn returns_removed_value(operation: &Operation) -> bool {
    operation.returns_previous && matches!(operation.action, Action::Delete | Action::Replace { .. })
}

fn grows_collection(operation: &Operation) -> bool {
    matches!(operation.action, Action::SetFields(_) | Action::AddElements(_))
}

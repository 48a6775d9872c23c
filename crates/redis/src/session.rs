//! The state of one connection, and the commands that change it.

mod database_zero;
mod executor;
mod follower;
mod reads;
mod transaction;
mod watch;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use listener::{BudgetExhausted, ConnectionShare, Requester};
use model::HowMany;
use service::{Access, Resource, Service, ServiceError, SharePermit};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use self::database_zero::ZeroPrefix;
pub use self::executor::executor;
use self::follower::{ForwardQueue, INITIAL_STEPS_MAX};
use self::reads::OpenReadGroup;
use self::transaction::{Transaction, transaction_aborted};
use self::watch::Watch;
use crate::commands::{
    self, Command, CommandSpec, Credentials, DataCommand, Flag, Hello, KeyCommand, SessionCommand,
};
use crate::database::Database;
use crate::error::{CommandError, ErrorPrefix};
use crate::forwarding::Forwarding;
use crate::forwarding::wire::WriteReport;
use crate::keyspace::Keyspace;
use crate::memory::MemoryCharge;
use crate::notifications::Subscriptions;
use crate::output::Output;
use crate::parser::{ARGUMENT_OVERHEAD_BYTES, Limits, ProtocolError, Request, SkipReason};
use crate::reply::{Protocol, Reply};
use crate::retries::is_unrepeatable;
use crate::write_group::WriteGroup;
use crate::{Server, server_info};

/// The maximum size of one command, and of all commands in a transaction.
const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;
/// An argument may have this size even if values are limited to less, so that keys and tokens always fit.
const ARGUMENT_BYTES_MIN: usize = 4 * 1024;
const UNAUTHENTICATED_LIMITS: Limits =
    Limits { argument_bytes_max: ARGUMENT_BYTES_MIN, request_bytes_max: 16 * 1024 };

pub(crate) struct Session<S> {
    server: Arc<Server<S>>,
    address: SocketAddr,
    /// `None` if the session has no connection of its own.
    share: Option<Arc<ConnectionShare>>,
    requester: Requester,
    id: i64,
    name: Option<Bytes>,
    database: Database,
    zero_prefix: ZeroPrefix,
    access_token: Option<String>,
    /// The consistency level of this connection's writes.
    w: HowMany,
    /// The client's permissions, or the error for the commands that need any.
    access: Result<Access, CommandError>,
    /// The error for the current pipeline, if the node or the token had no capacity for it.
    overload: Option<CommandError>,
    transaction: Option<Transaction>,
    watch: Option<Watch>,
    write_group: WriteGroup,
    /// Set only while the latest command was a read, so no write is deferred then.
    read_group: Option<OpenReadGroup>,
    /// `None` on a member.
    forwarding: Option<Forwarding>,
    forward_queue: Option<ForwardQueue>,
    /// The number of steps that the seed is expected to complete well before the deadline of a forwarded pipeline.
    forwarded_steps_max: usize,
    /// `None` unless this session runs the commands that a follower has forwarded.
    write_report: Option<WriteReport>,
    subscriptions: Subscriptions,
    input_memory: MemoryCharge,
    /// Why the input last found no memory, for the reply to the command that was skipped.
    input_shortage: BudgetExhausted,
    pub output: Output,
    /// Whether the connection closes once its output is sent.
    pub is_closing: bool,
}

/// A group of commands that arrived together.
pub(crate) struct Pipeline {
    started_at: Instant,
    _permit: Option<OwnedSemaphorePermit>,
    _share: Option<SharePermit>,
}

impl<S: Service> Session<S> {
    pub fn new(server: Arc<Server<S>>, address: SocketAddr, share: Arc<ConnectionShare>) -> Self {
        let requester = share.requester(address.ip());
        Self { share: Some(share), ..Self::without_connection(server, address, requester) }
    }

    fn without_connection(server: Arc<Server<S>>, address: SocketAddr, requester: Requester) -> Self {
        let (service, limits) = (&server.service, &server.options.limits);
        let output_memory = MemoryCharge::new(&limits.response_memory, requester.clone());
        Self {
            address,
            share: None,
            id: server.last_client_id.fetch_add(1, Ordering::Relaxed) + 1,
            name: None,
            database: Database::zero(""),
            zero_prefix: ZeroPrefix::new(server.options.db0_prefix.clone()),
            access_token: None,
            w: HowMany::Default,
            access: access_without_token(service, address),
            overload: None,
            transaction: None,
            watch: None,
            write_group: WriteGroup::new(MemoryCharge::new(&limits.request_memory, requester.clone())),
            read_group: None,
            forwarding: service.forwarder().map(Forwarding::new),
            forward_queue: None,
            forwarded_steps_max: INITIAL_STEPS_MAX,
            write_report: None,
            subscriptions: Subscriptions::default(),
            input_memory: MemoryCharge::new(&limits.request_memory, requester.clone()),
            input_shortage: BudgetExhausted::Full,
            output: Output::new(
                output_memory,
                Arc::clone(&server.options.metrics),
                Arc::clone(&server.options.decision_timeout),
            ),
            is_closing: false,
            requester,
            server,
        }
    }

    pub fn parser_limits(&self) -> Limits {
        if self.access.is_err() {
            return UNAUTHENTICATED_LIMITS;
        }
        let argument_bytes_max = self.server.service.limits().value_bytes_max.max(ARGUMENT_BYTES_MIN);
        Limits { argument_bytes_max, request_bytes_max: REQUEST_BYTES_MAX }
    }

    /// Charges the open transaction and an unfinished command of this size to the memory budget.
    pub fn charge_input(&mut self, command_bytes: usize) -> Result<(), BudgetExhausted> {
        let bytes = command_bytes + self.transaction.as_ref().map_or(0, |transaction| transaction.bytes);
        self.input_memory.set(bytes).inspect_err(|error| self.input_shortage = error.clone())
    }

    /// Returns an empty charge to the budget for requests.
    pub fn new_request_charge(&self) -> MemoryCharge {
        MemoryCharge::new(&self.server.options.limits.request_memory, self.requester.clone())
    }

    pub fn has_access(&self) -> bool {
        self.access.is_ok()
    }

    pub fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    pub fn is_subscribed(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// Moves the next notifications to the output.
    pub fn poll_notifications(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.subscriptions.poll_messages(context).map(|(messages, has_ended)| {
            self.output.push_messages(&Reply::Sequence(messages));
            self.is_closing |= has_ended;
        })
    }

    /// Admits a pipeline, as the HTTP server admits a request. The token is verified again, because it may have been
    /// revoked.
    pub async fn begin_pipeline(&mut self) -> Pipeline {
        let mut pipeline = Pipeline { started_at: Instant::now(), _permit: None, _share: None };
        self.overload = self.reserve_capacity(&mut pipeline).await.err();
        self.output.retry_guard.record_wait(pipeline.started_at);
        self.update_zero_prefix();
        pipeline
    }

    async fn reserve_capacity(&mut self, pipeline: &mut Pipeline) -> Result<(), CommandError> {
        let permits = Arc::clone(&self.server.options.limits.permits);
        let permit = permits.try_acquire_owned().map_err(|_| CommandError::overloaded())?;
        if self.access_token.is_some() || self.access.is_err() {
            self.access = self.current_access().await;
        }
        if let Ok(access) = &self.access {
            pipeline._share = self.server.service.acquire_share(access, Resource::Requests, || false).await?;
        }
        pipeline._permit = Some(permit);
        Ok(())
    }

    async fn current_access(&mut self) -> Result<Access, CommandError> {
        let service = &self.server.service;
        let Some(access_token) = self.access_token.as_deref().filter(|_| service.requires_access_token())
        else {
            return access_without_token(service, self.address);
        };
        match service.authenticate(access_token).await {
            Ok(access) => Ok(access.with_address(Some(self.address))),
            Err(ServiceError::BadAccessToken { reason }) => {
                Err(CommandError::with_prefix(ErrorPrefix::NoAuth, reason))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub fn end_pipeline(&self, pipeline: Pipeline) {
        self.server.options.metrics.durations.observe(pipeline.started_at.elapsed());
    }

    pub async fn handle_protocol_error(&mut self, error: ProtocolError) {
        self.run_deferred().await;
        self.is_closing = true;
        if error == ProtocolError::Http {
            self.log_refusal(&error.to_string());
        }
        self.output.push(&Reply::Error(CommandError::new(format!("Protocol error: {error}"))));
    }

    fn log_refusal(&self, reason: &str) {
        if self.server.refusal_log.allows() {
            tracing::warn!(from = %self.address, reason, "a Redis command was refused");
        }
    }

    /// Runs or queues a request, and appends its reply to the output. A write may be deferred until the next request
    /// or [`Self::run_deferred`].
    pub async fn handle(&mut self, request: Request) {
        // A follower replaces the errors of the commands that it forwards.
        let prevents_fallback = self.transaction.is_none()
            && self.write_report.is_none()
            && request.as_deref().is_ok_and(commands::has_unsafe_fallback);
        if prevents_fallback {
            self.run_deferred().await;
            self.output.prevents_fallback = true;
        }
        self.dispatch(request).await;
        if prevents_fallback {
            self.run_deferred().await;
            self.output.prevents_fallback = false;
        }
    }

    async fn dispatch(&mut self, request: Request) {
        let is_named = |name: &[u8]| {
            request.iter().flatten().next().is_some_and(|first| first.eq_ignore_ascii_case(name))
        };
        let is_exec = is_named(b"exec");
        let is_watch = is_named(b"watch") || request.as_ref().is_err_and(|skipped| skipped.is_watch);
        let admitted = match self.admit(request) {
            Ok((spec, arguments)) if self.lacks_zero_prefix(spec, &arguments) => {
                Box::pin(self.wait_for_zero_prefix()).await.map(|()| (spec, arguments))
            }
            admitted => admitted,
        };
        let result = match admitted {
            Ok((spec, arguments)) if self.transaction.is_some() && !spec.has(Flag::NeverQueued) => {
                self.queue(spec, arguments).inspect_err(|_| self.fail_transaction())
            }
            Ok((spec, arguments)) if self.forwarding.is_some() && spec.has(Flag::Write) => {
                self.read_group = None;
                let Err(error) = Box::pin(self.defer_forwarding(spec, arguments)).await else { return };
                Err(error)
            }
            Ok((spec, arguments)) => {
                let request_bytes = request_bytes(&arguments);
                match spec.translate(arguments, &self.database) {
                    Ok(Command::Data(DataCommand::Key(command)))
                        if self
                            .access
                            .as_ref()
                            .is_ok_and(|access| WriteGroup::can_defer(&command, access)) =>
                    {
                        return self.defer(command, request_bytes).await;
                    }
                    Ok(Command::Data(DataCommand::Key(command))) if !command.operation.is_write() => {
                        let Some(command) = self.read_in_group(command).await else { return };
                        self.run_deferred().await;
                        self.run(Command::Data(DataCommand::Key(command))).await
                    }
                    Ok(command) => {
                        self.run_deferred().await;
                        match command {
                            Command::Exec => Box::pin(self.exec()).await,
                            command => self.run(command).await,
                        }
                    }
                    Err(error) => Err(error),
                }
            }
            // A refused `EXEC` must end the transaction, or the client's next commands would be queued unnoticed.
            Err(error) if is_exec => {
                if self.transaction.take().is_some() {
                    self.watch = None;
                }
                let aborted = transaction_aborted(&format!(": {}", error.message));
                Err(CommandError { is_server_failure: error.is_server_failure, ..aborted })
            }
            Err(error) => {
                self.fail_transaction();
                Err(error)
            }
        };
        if is_watch && result.is_err() {
            self.watch = Some(Watch::Refused);
        }
        if let Err(CommandError {
            prefix: ErrorPrefix::NoAuth | ErrorPrefix::NoPerm | ErrorPrefix::WrongPass,
            message,
            ..
        }) = &result
        {
            self.log_refusal(message);
        }
        // The reply to a refused request must not overtake the earlier ones.
        self.run_deferred().await;
        self.output.push(&result.into());
    }

    async fn defer(&mut self, command: KeyCommand, request_bytes: usize) {
        self.read_group = None;
        let is_unrepeatable = is_unrepeatable(&command.operation);
        // A group has one deadline, so it must not need several decisions in sequence.
        if (self.uses_majority() && !self.write_group.shares_round_trips_with(&command))
            || self.output.retry_guard.refuses(is_unrepeatable)
        {
            self.run_deferred().await;
        }
        if !self.write_group.push(command, request_bytes) || self.output.retry_guard.refuses(is_unrepeatable)
        {
            self.run_deferred().await;
        }
    }

    /// Ends the current group. Deferred writes run together, and their replies are appended to the output.
    pub async fn run_deferred(&mut self) {
        self.read_group = None;
        if self.forward_queue.is_some() {
            Box::pin(self.forward_deferred()).await;
        }
        if !self.write_group.is_empty() {
            // This future is large, and every read would otherwise copy it.
            Box::pin(self.run_write_group()).await;
        }
    }

    async fn run_write_group(&mut self) {
        match <[KeyCommand; 1]>::try_from(self.write_group.take()) {
            // Most clients send one command at a time, and this path allocates less.
            Ok([command]) => {
                let result = async { self.keyspace()?.run(DataCommand::Key(command)).await }.await;
                self.output.push(&result.into());
            }
            Err(commands) => {
                let count = commands.len();
                let result = async { self.keyspace()?.run_writes(commands).await }.await;
                self.output.push_all(&result.unwrap_or_else(|error| vec![Reply::Error(error); count]));
            }
        }
        self.write_group.release_memory();
    }

    /// Looks up a command, and checks that it may run in the connection's state.
    fn admit(&self, request: Request) -> Result<(&'static CommandSpec, Vec<Bytes>), CommandError> {
        let arguments = request.map_err(|skipped| self.skipped_error(skipped.reason))?;
        let (index, spec) = commands::look_up(&arguments)?;
        self.server.options.metrics.record_command(index);
        if self.transaction.is_some() && spec.has(Flag::NoMulti) {
            return Err(CommandError::new(format!(
                "Command '{}' not allowed inside a transaction",
                spec.name
            )));
        }
        let has_signed_in = self.access.is_ok() || self.access_token.is_some();
        if !(spec.has(Flag::SetsMode) && has_signed_in) {
            if let Some(error) = &self.overload {
                return Err(error.clone());
            }
            if !spec.has(Flag::NoAuth) {
                self.access.as_ref().map_err(Clone::clone)?;
            }
        }
        if self.is_in_subscribed_mode() && !spec.has(Flag::WhileSubscribed) {
            return Err(CommandError::new(format!(
                "Can't execute '{}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT are allowed in this context",
                spec.name
            )));
        }
        Ok((spec, arguments))
    }

    /// RESP2 cannot tell notifications from replies, so a subscriber can use only a few commands.
    fn is_in_subscribed_mode(&self) -> bool {
        self.output.protocol == Protocol::Resp2 && self.is_subscribed()
    }

    fn skipped_error(&self, reason: SkipReason) -> CommandError {
        match (&self.access, reason) {
            (Err(error), _) => error.clone(),
            (_, SkipReason::ArgumentTooLong) => {
                ServiceError::ValueTooLarge { limit_bytes: self.server.service.limits().value_bytes_max }
                    .into()
            }
            (_, SkipReason::RequestTooLong) => request_too_long(),
            (_, SkipReason::OutOfMemory) => self.input_shortage.clone().into(),
        }
    }

    /// Returns whether a majority decides the operations that ask for it.
    fn uses_majority(&self) -> bool {
        self.w != HowMany::ONE && !self.server.options.has_local_consistency
    }

    fn keyspace(&mut self) -> Result<Keyspace<'_, S>, CommandError> {
        let access = self.access.as_ref().map_err(Clone::clone)?;
        Ok(Keyspace {
            server: &self.server,
            access,
            w: self.w,
            client: &self.requester,
            output: &mut self.output,
            read_memory: None,
            forwarding: self.forwarding.as_mut(),
            write_report: self.write_report.as_mut(),
        })
    }

    async fn run(&mut self, command: Command) -> Result<Reply, CommandError> {
        match command {
            Command::Data(command) => self.keyspace()?.run(command).await,
            Command::Session(command) => {
                // This future is large, and rarely needed.
                let reply = Box::pin(self.run_session_command(command)).await?;
                self.output.admit(reply)
            }
            Command::Reply(reply) => self.output.admit(reply),
            Command::Exec => Err(CommandError::new("EXEC cannot be queued")),
        }
    }

    async fn run_session_command(&mut self, command: SessionCommand) -> Result<Reply, CommandError> {
        match command {
            SessionCommand::Ping(message) if self.is_in_subscribed_mode() => {
                return Ok(Reply::Array(vec!["pong".into(), Reply::Bulk(message.unwrap_or_default())]));
            }
            SessionCommand::Ping(message) => {
                server_info::check_ready(&self.server, self.access.as_ref().map_err(Clone::clone)?)?;
                return Ok(message.map_or(Reply::Status("PONG"), Reply::Bulk));
            }
            SessionCommand::Auth(credentials) => self.authenticate(credentials).await?,
            SessionCommand::Hello(hello) => return self.hello(hello).await,
            SessionCommand::Select(database) => self.database = database,
            SessionCommand::Quit => self.is_closing = true,
            SessionCommand::SetName(name) => self.name = Some(name).filter(|name| !name.is_empty()),
            SessionCommand::GetName => return Ok(self.name.clone().into()),
            SessionCommand::ClientId => return Ok(Reply::Integer(self.id)),
            SessionCommand::Info(sections) => {
                let access = self.access.as_ref().map_err(Clone::clone)?;
                let database = self.zero_prefix.is_known.then_some(&self.database);
                return Ok(server_info::info(&self.server, access, database, &sections).await);
            }
            SessionCommand::Multi => self.begin_transaction(),
            SessionCommand::Discard => {
                self.transaction.take().ok_or_else(|| CommandError::new("DISCARD without MULTI"))?;
                self.watch = None;
            }
            SessionCommand::Watch(key) => self.begin_watch(key).await?,
            SessionCommand::Unwatch => self.watch = None,
            SessionCommand::Subscribe(kind, names) => {
                let access = self.access.as_ref().map_err(Clone::clone)?;
                return self
                    .subscriptions
                    .subscribe(&self.server.service, access, &self.database, kind, names)
                    .await;
            }
            SessionCommand::Unsubscribe(kind, names) => {
                return Ok(self.subscriptions.unsubscribe(kind, names));
            }
        }
        Ok(Reply::OK)
    }

    /// A node that requires no tokens accepts any password, as it ignores tokens over HTTP. A wrong password leaves
    /// the connection's access unchanged.
    async fn authenticate(&mut self, Credentials { password, w }: Credentials) -> Result<(), CommandError> {
        if self.server.service.requires_access_token() {
            let access_token = String::from_utf8_lossy(&password).trim().to_owned();
            let access = self.server.service.authenticate(&access_token).await?;
            if let Some(share) = &self.share {
                share.claim(&self.server.service, &access).await.inspect_err(|_| self.is_closing = true)?;
            }
            self.access = Ok(access.with_address(Some(self.address)));
            self.access_token = Some(access_token);
        }
        if let Some(forwarding) = &mut self.forwarding {
            // A follower may learn only later that its cluster requires tokens.
            self.access_token = forwarding.set_password(&password).map(str::to_owned);
        }
        self.w = w;
        Ok(())
    }

    async fn hello(&mut self, Hello { protocol, credentials, name }: Hello) -> Result<Reply, CommandError> {
        if let Some(credentials) = credentials {
            self.authenticate(credentials).await?;
        }
        self.access.as_ref().map_err(Clone::clone)?;
        if let Some(name) = name {
            self.name = Some(name).filter(|name| !name.is_empty());
        }
        self.output.protocol = protocol.unwrap_or(self.output.protocol);
        Ok(server_info::hello(self.output.protocol, self.id))
    }
}

fn access_without_token<S: Service>(
    service: &service::ServiceHandle<S>,
    address: SocketAddr,
) -> Result<Access, CommandError> {
    let access = service.unauthenticated_access().with_address(Some(address));
    access.check_admitted()?;
    Ok(access)
}

fn request_bytes(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum()
}

fn request_too_long() -> CommandError {
    CommandError::refused(format!(
        "a command or transaction may have at most {REQUEST_BYTES_MAX} bytes, counting {ARGUMENT_OVERHEAD_BYTES} more for each argument"
    ))
}

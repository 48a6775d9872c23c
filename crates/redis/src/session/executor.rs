//! Runs the commands that a follower has forwarded, in a session that lasts for one request.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use listener::{BudgetExhausted, Requester};
use service::{Access, Readiness, RedisExecutor, Service, ServiceError, ServiceHandle};

use super::{REQUEST_BYTES_MAX, Session, UNAUTHENTICATED_LIMITS, request_bytes, transaction_aborted};
use crate::commands::{self, Command, SessionCommand};
use crate::error::{CommandError, ErrorPrefix};
use crate::forwarding::wire::{self, Mode, PIPELINE_BYTES_MAX, PIPELINE_COMMANDS_MAX, WriteReport};
use crate::output::Output;
use crate::parser::{Parser, Request, SkipReason, Skipped};
use crate::reply::{Protocol, Reply};
use crate::{Options, Server};

/// The memory of a request is charged each time that this much of it has been parsed.
const CHUNK_BYTES: usize = 16 * 1024;

/// Returns the executor for the Redis commands that followers forward to `service`.
pub fn executor<S: Service>(service: ServiceHandle<S>, options: Options) -> Arc<dyn RedisExecutor> {
    Arc::new(Executor(Server::new(service, options)))
}

struct Executor<S>(Server<S>);

impl<S> fmt::Debug for Executor<S> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Executor")
    }
}

impl<S: Service> RedisExecutor for Executor<S> {
    fn execute(
        &self,
        access: Access,
        follower: SocketAddr,
        w: model::HowMany,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Option<Bytes>, ServiceError>> {
        async move {
            // This error makes the follower try its next seed.
            if let Readiness::NotReady(reason) = self.0.service.readiness(&access) {
                return Err(ServiceError::NotReady { reason });
            }
            let mut input = &body[..];
            let Some((mode, mut session)) = self.open_session(&mut input, access, follower) else {
                return Ok(None);
            };
            session.w = w;
            let Some(requests) = session.parse_forwarded(mode, input)? else { return Ok(None) };
            drop(body);
            Ok(Some(session.run_forwarded(mode, requests).await))
        }
        .boxed()
    }

    fn check_access(
        &self,
        access: &Access,
        follower: SocketAddr,
        mut body: &[u8],
    ) -> Result<Option<()>, ServiceError> {
        let Some((mode, mut session)) = self.open_session(&mut body, access.clone(), follower) else {
            return Ok(None);
        };
        let Some(requests) = session.parse_forwarded(mode, body)? else { return Ok(None) };
        for request in requests {
            let Ok(arguments) = request else { return Ok(None) };
            let Ok((_, spec)) = commands::look_up(&arguments) else { return Ok(None) };
            match spec.translate(arguments, &session.database) {
                Ok(Command::Data(command)) => command.check_access(access)?,
                // A member at capacity may skip a pipeline's `SELECT`, and run the rest in another database.
                Ok(Command::Session(SessionCommand::Select(database))) if mode == Mode::Transaction => {
                    session.database = database;
                }
                // An invalid argument fails only its own command, on the member too.
                Err(error) if error.prefix == ErrorPrefix::Generic => {}
                Ok(Command::Reply(_)) => {}
                _ => return Ok(None),
            }
        }
        Ok(Some(()))
    }
}

impl<S: Service> Executor<S> {
    /// Consumes the request's header.
    fn open_session(
        &self,
        input: &mut &[u8],
        access: Access,
        follower: SocketAddr,
    ) -> Option<(Mode, Session<S>)> {
        let header = Parser::default().parse(input, UNAUTHENTICATED_LIMITS).ok()??.ok()?;
        let (mode, database, options) = wire::decode_header(&header, &self.0.options)?;
        let server = Server {
            refusal_log: Arc::clone(&self.0.refusal_log),
            ..Server::new(self.0.service.clone(), options)
        };
        let token = access.name().map(|name| server.service.token_shares(name));
        let requester = Requester::with_token(Some(follower.ip()), token);
        let mut session = Session {
            database,
            access: Ok(access),
            write_report: Some(WriteReport::default()),
            ..Session::without_connection(Arc::new(server), follower, requester)
        };
        // The header has the follower's prefix.
        session.zero_prefix.is_known = true;
        session.output.protocol = Protocol::Resp3;
        Some((mode, session))
    }
}

impl<S: Service> Session<S> {
    /// Returns `None` if no follower would send this input. A command of a later release gets its error when it runs.
    fn parse_forwarded(&mut self, mode: Mode, input: &[u8]) -> Result<Option<Vec<Request>>, ServiceError> {
        let (mut parser, mut requests, mut bytes) = (Parser::default(), Vec::new(), 0);
        for mut chunk in input.chunks(CHUNK_BYTES) {
            while let Some(parsed) = parser.parse(&mut chunk, self.parser_limits()).transpose() {
                let Ok(request) = parsed else { return Ok(None) };
                let arguments = request.as_deref().unwrap_or_default();
                bytes += request_bytes(arguments);
                if commands::look_up(arguments).is_ok_and(|(_, spec)| !spec.is_forwardable())
                    || bytes > REQUEST_BYTES_MAX + PIPELINE_BYTES_MAX
                    || (mode == Mode::Pipeline && requests.len() == PIPELINE_COMMANDS_MAX)
                {
                    return Ok(None);
                }
                requests.push(request);
            }
            self.charge_input(bytes + parser.buffered_bytes()).map_err(BudgetExhausted::refuse)?;
        }
        Ok((!parser.is_inside_request()).then_some(requests))
    }

    async fn run_forwarded(mut self, mode: Mode, requests: Vec<Request>) -> Bytes {
        if mode == Mode::Transaction {
            let result = self.run_forwarded_transaction(requests).await;
            self.output.push(&result.into());
        } else {
            for request in requests {
                // Nothing is sent before the end, so a full output must stop growing.
                let skipped = Skipped { reason: SkipReason::OutOfMemory, is_watch: false };
                let request = if self.output.is_full() { Err(skipped) } else { request };
                self.handle(request).await;
            }
            self.run_deferred().await;
        }
        self.output.push(&self.write_report.unwrap_or_default().into_reply());
        self.output.acknowledge().await;
        Bytes::from_owner(ResponseBody(self.output))
    }

    async fn run_forwarded_transaction(&mut self, requests: Vec<Request>) -> Result<Reply, CommandError> {
        self.run_session_command(SessionCommand::Multi).await?;
        for request in requests {
            let queued = self.admit(request).and_then(|(spec, arguments)| self.queue(spec, arguments));
            queued.map_err(|error| transaction_aborted(&format!(": {}", error.message)))?;
        }
        self.exec().await
    }
}

/// Keeps the replies charged to the memory budget until they are sent. They were released together, so they form one block.
struct ResponseBody(Output);

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        self.0.sendable()
    }
}

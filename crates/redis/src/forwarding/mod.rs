//! Sends the writes of a follower's client to a member, through the follower's HTTP forwarder.
//!
//! The member runs the client's own commands with the client's token, so the results are those of its own Redis port.
//! The follower then waits briefly until its replica has the writes. A write that has not arrived by then is *overdue*,
//! and the connection cannot read its key until it does.

pub(crate) mod wire;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{Dot, HowMany, Key};
use service::{
    Access, ExpectedState, FORWARDED_REDIS_MEDIA_TYPE, FORWARDED_REDIS_PATH, ForwardedRequest,
    ForwardedResponse, Forwarder, LOCAL_CONSISTENCY_HEADER, REDACTED_DETAIL, Readiness, Resource, Service,
    ServiceError, ServiceHandle, public_reason,
};
use tokio::time::Instant;

use crate::error::{CommandError, ErrorPrefix};
use crate::reply::Reply;
use crate::retries::{overdue, until};

/// A connection remembers only its latest overdue writes.
const OVERDUE_WRITES_MAX: usize = 64;
/// How often a read waits for an overdue write. Each wait lasts up to a second.
const OVERDUE_WAITS_MAX: usize = 3;
/// A longer password is not an access token.
const PASSWORD_BYTES_MAX: usize = 1_024;

/// The forwarding state of one connection.
pub(crate) struct Forwarding {
    forwarder: Arc<dyn Forwarder>,
    authorization: Option<Bytes>,
    overdue_writes: VecDeque<(Key, Dot)>,
    /// The time that the seed has needed for its last response.
    pub response_time: Duration,
}

impl Forwarding {
    pub fn new(forwarder: Arc<dyn Forwarder>) -> Self {
        Self {
            forwarder,
            authorization: None,
            overdue_writes: VecDeque::new(),
            response_time: Duration::ZERO,
        }
    }

    /// Keeps the client's password, because the member may require a token even if this follower does not. Returns
    /// the password if it can be a token.
    pub fn set_password<'a>(&mut self, password: &'a [u8]) -> Option<&'a str> {
        let password = password.trim_ascii();
        let may_be_token = password.len() <= PASSWORD_BYTES_MAX && password.iter().all(u8::is_ascii_graphic);
        self.authorization = may_be_token.then(|| [b"Bearer ", password].concat().into());
        if may_be_token { str::from_utf8(password).ok() } else { None }
    }

    /// Sends an encoded request once, and returns exactly `reply_count` replies.
    pub async fn send<S: Service>(
        &mut self,
        service: &ServiceHandle<S>,
        access: &Access,
        w: HowMany,
        body: Bytes,
        reply_count: usize,
        deadline: Option<Instant>,
    ) -> Result<Vec<Reply>, CommandError> {
        // The client could not read its write back.
        if let Readiness::NotReady(reason) = service.readiness(access) {
            return Err(ServiceError::NotReady { reason }.into());
        }
        let headers = [
            ("content-type", Some(FORWARDED_REDIS_MEDIA_TYPE.into())),
            ("mangrove-hops", Some("1".into())),
            ("mangrove-cluster", service.cluster_id().map(|id| id.to_string().into())),
            (LOCAL_CONSISTENCY_HEADER.0, (w == HowMany::ONE).then(|| LOCAL_CONSISTENCY_HEADER.1.into())),
            ("authorization", self.authorization.clone()),
        ];
        let headers =
            headers.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        let request =
            ForwardedRequest { method: "POST".into(), target: FORWARDED_REDIS_PATH.into(), headers, body };
        let share = until(deadline, pin!(service.acquire_share(access, Resource::Forwards, || false))).await;
        let share = share.ok_or_else(CommandError::overloaded)??;
        let started_at = Instant::now();
        let response = until(deadline, pin!(self.forwarder.forward(request))).await;
        self.response_time = started_at.elapsed();
        let response = response.ok_or_else(overdue)?.map_err(|error| send_error(error, access))?;
        drop(share);
        if response.status != 200 {
            return Err(status_error(&response));
        }
        let (replies, expected) =
            wire::decode_response(response.body, reply_count).ok_or_else(invalid_response)?;
        if !self.has_replicated(expected.clone(), deadline).await {
            for state in expected {
                let ExpectedState::HasWrite { key, dot } = state else { continue };
                self.overdue_writes.retain(|(other, _)| *other != key);
                self.overdue_writes.truncate(OVERDUE_WRITES_MAX - 1);
                self.overdue_writes.push_front((key, dot));
            }
        }
        Ok(replies)
    }

    async fn has_replicated(&self, expected: Vec<ExpectedState>, deadline: Option<Instant>) -> bool {
        until(deadline, pin!(self.forwarder.wait_for_replication(expected))).await == Some(true)
    }

    pub fn has_overdue_writes(&self) -> bool {
        !self.overdue_writes.is_empty()
    }

    /// Fails if a read of `key` would miss an overdue write.
    pub async fn check_readable(&mut self, key: &Key, deadline: Option<Instant>) -> Result<(), CommandError> {
        let Some(&(_, dot)) = self.overdue_writes.iter().find(|(other, _)| other == key) else {
            return Ok(());
        };
        for _ in 0..OVERDUE_WAITS_MAX {
            if self.has_replicated(vec![ExpectedState::HasWrite { key: key.clone(), dot }], deadline).await {
                self.overdue_writes.retain(|(other, _)| other != key);
                return Ok(());
            }
        }
        Err(CommandError::unavailable(
            "this connection's write to the key has not reached this follower yet; try again, or use a member",
        ))
    }
}

/// The forwarder's reasons contain the URLs of seeds, which only admins may see.
fn send_error(error: ServiceError, access: &Access) -> CommandError {
    match error {
        ServiceError::NotReady { reason } if access.is_admin() => {
            CommandError::unavailable(format!("nothing was stored. {reason}"))
        }
        ServiceError::NotReady { reason } => CommandError::unavailable(format!(
            "nothing was stored. {}",
            public_reason(&reason).unwrap_or(REDACTED_DETAIL)
        )),
        ServiceError::Timeout { reason } if access.is_admin() => CommandError::outcome_unknown(reason),
        ServiceError::Timeout { reason } => CommandError::outcome_unknown(public_reason(&reason).unwrap_or(
            "this follower forwarded the command, but received no response; a write may have been stored",
        )),
        error => error.into(),
    }
}

fn status_error(response: &ForwardedResponse) -> CommandError {
    match (response.status, serde_json::from_slice::<api::Problem>(&response.body)) {
        (401, Ok(_)) => CommandError::with_prefix(
            ErrorPrefix::NoAuth,
            "The members require a valid access token for writes. Use one as the password.",
        ),
        (403, Ok(problem)) => CommandError::with_prefix(ErrorPrefix::NoPerm, problem.detail),
        // A relay between this follower and the member has received no response, or a node has failed halfway.
        (status, Ok(problem)) if problem.slug() == "timed-out" || status == 500 => {
            CommandError::outcome_unknown(problem.detail)
        }
        (_, Ok(problem)) => {
            CommandError::unavailable(format!("this follower's seed failed: {}", problem.detail))
        }
        (status, Err(_)) => CommandError::outcome_unknown(format!(
            "this follower's seed or a proxy answered {status}; a write may have been stored"
        )),
    }
}

pub(crate) fn invalid_response() -> CommandError {
    CommandError::outcome_unknown(
        "this follower's seed sent an invalid response; a write may have been stored",
    )
}

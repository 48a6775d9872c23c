//! Opens connections to upstreams.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::Problem;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::http::{Http, Response};
use command::exit::FatalError;
use follow::{Address, DialError, LinkFeatures};
use http_api::websocket::{self, WebSocket};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, header};
use model::ClusterId;
use parking_lot::Mutex;
use service::{
    CLUSTER_HEADER, FOLLOW_FEATURES_HEADER, FOLLOW_PROTOCOL, FollowerConnection, MAJORITY_HEADER,
    MAJORITY_REQUIRED, MAJORITY_UNREACHABLE,
};
use settings::Settings;
use tokio::sync::watch;
use transport::access_token::AccessToken;

use super::seed_client::{CONNECT_TIMEOUT, SeedClient};
use super::seed_urls::SeedUrls;
use crate::host::security::credentials::{read_setting_text, warn_if_world_accessible};

const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// The dial of a seed that is cut off or catching up takes this much longer. The search tries other seeds meanwhile, and
/// takes the first that accepts the follower.
const OUTDATED_SEED_DELAY: Duration = Duration::from_secs(3);
/// The limits on an error response, and on the part of it that is shown.
const PROBLEM_BYTES_MAX: usize = 16 << 10;
const DETAIL_CHARS_MAX: usize = 300;
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct Dialer {
    seed_client: Arc<SeedClient>,
    pub seeds: SeedUrls,
    token_file: Option<PathBuf>,
    access_token: watch::Sender<Option<AccessToken>>,
    /// The last node that has accepted a token. If it refuses that token later, it must know of a revocation.
    last_accepted: Arc<Mutex<Option<Target>>>,
    accepts_compression: bool,
}

impl Dialer {
    pub fn new(settings: &Settings) -> Result<Self, FatalError> {
        let dialer = Self {
            seed_client: SeedClient::new(settings)?,
            seeds: SeedUrls::new(settings.follow.clone()),
            token_file: settings.follow_token_file.clone(),
            access_token: watch::Sender::new(settings.follow_token.clone()),
            last_accepted: Arc::default(),
            accepts_compression: settings.repair_compression,
        };
        dialer.reload_token().map_err(FatalError::InvalidSettings)?;
        dialer.token_file.iter().for_each(|path| warn_if_world_accessible("follow_token_file", path));
        Ok(dialer)
    }

    pub fn seed_client(&self) -> Arc<SeedClient> {
        Arc::clone(&self.seed_client)
    }

    fn reload_token(&self) -> Result<(), String> {
        let Some(path) = &self.token_file else { return Ok(()) };
        let text = read_setting_text("follow_token_file", path)?;
        let access_file = settings::AccessFile::parse(&text)
            .map_err(|reason| format!("follow_token_file cannot be used: {reason}"))?;
        let text = access_file.map_or(text, |file| file.access_token.encode());
        self.access_token.send_replace(Some(AccessToken::parse(text.trim()).ok_or_else(|| {
            "follow_token_file does not contain an access token: `mangrove token new NAME --follow` creates one"
                .to_owned()
})?));
        Ok(())
    }

    /// Reads the token file again, so that replacing a token needs no restart. This may block on the disk.
    pub fn refresh_token(&self) {
        if let Err(reason) = self.reload_token() {
            tracing::warn!("{reason}; using the previous token");
        }
    }

    /// Returns the value of the header that presents the follower's own token.
    pub fn authorization(&self) -> Option<String> {
        self.access_token.borrow().as_ref().map(|token| format!("Bearer {}", token.encode()))
    }

    /// Sends a request with the follower's own token. Returns `None` if no complete response arrives.
    pub async fn get(&self, url: String) -> Option<(StatusCode, Vec<u8>)> {
        let mut request = Request::get(url);
        if let Some(authorization) = self.authorization() {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Bytes::new()).ok()?;
        let client = self.seed_client();
        let response = client.get().send_with_idle_timeout(request, CONNECT_TIMEOUT).await;
        let mut response = response.inspect_err(|_| client.handle_failure()).ok()?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.ok()?
            && body.len() < RESPONSE_BYTES_MAX
        {
            body.extend_from_slice(&chunk);
        }
        Some((response.status, body))
    }

    /// Returns a future that opens a connection. Only a node of `cluster` can cause [`DialError::Revoked`].
    pub fn dial(
        &self,
        address: Address,
        cluster: Option<ClusterId>,
    ) -> impl Future<Output = Result<Box<dyn FollowerConnection>, DialError>> + Send + use<> {
        let certificate = self.seed_client.certificate();
        let client = match address.certificate_hash {
            Some(hash) => Http::pinned(
                move |presented| blake3::hash(presented) == hash,
                certificate.as_ref(),
                CONNECT_TIMEOUT,
            ),
            None if address.is_https() && !self.seed_client.trusts_authorities => {
                Http::for_nodes(None, true, certificate.as_ref(), CONNECT_TIMEOUT)
            }
            None => Ok(self.seed_client.get()),
        };
        let features = LinkFeatures { compression: self.accepts_compression }.names().join(", ");
        let authorization = self.authorization();
        let has_alternative = self.seeds.count() > 1 && self.seeds.to_vec().contains(&address.url);
        let (seed_client, last_accepted) = (self.seed_client(), Arc::clone(&self.last_accepted));
        async move {
            let client = client.map_err(|error| unreachable_error(&error))?;
            let target = Target { url: address.url, authorization };
            let call = Call { client, target: &target, features };
            let mut conditions = Conditions { requires_majority: has_alternative, cluster: None };
            let mut result = call.connect(conditions).await;
            if has_alternative && matches!(&result, Ok(Err(refusal)) if refusal.is_outdated) {
                tokio::time::sleep(OUTDATED_SEED_DELAY).await;
                conditions.requires_majority = false;
                result = call.connect(conditions).await;
            }
            let refusal = match result.inspect_err(|_| seed_client.handle_failure())? {
                Ok(stream) => {
                    *last_accepted.lock() = Some(target);
                    return Ok(stream);
                }
                Err(refusal) => refusal,
            };
            // A node of another cluster refuses every token, and an outdated one refuses those that it has not received.
            let requires_majority = last_accepted.lock().as_ref() != Some(&target);
            let is_revoked = refusal.is_about_token()
                && cluster.is_some()
                && matches!(
                    call.connect(Conditions { requires_majority, cluster }).await,
                    Ok(Err(second)) if second.is_about_token()
                );
            Err(match to_dial_error(refusal) {
                DialError::Unauthorized(reason) if is_revoked => DialError::Revoked(reason),
                error => error,
            })
        }
    }
}

/// A node, and the token that the follower presents to it.
#[derive(PartialEq)]
struct Target {
    url: String,
    authorization: Option<String>,
}

/// What a node must check before it looks at the token. It responds with 503 if a condition fails.
#[derive(Clone, Copy)]
struct Conditions {
    requires_majority: bool,
    cluster: Option<ClusterId>,
}

/// The requests of one dial.
struct Call<'a> {
    client: Http,
    target: &'a Target,
    features: String,
}

impl Call<'_> {
    fn request(&self, protocol: &str, conditions: Conditions) -> Builder {
        let mut request = Request::get(format!("{}/v1/follow", self.target.url))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, protocol)
            .header(FOLLOW_FEATURES_HEADER, &self.features);
        if let Some(authorization) = &self.target.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        if conditions.requires_majority {
            request = request.header(MAJORITY_HEADER, MAJORITY_REQUIRED);
        }
        if let Some(cluster) = conditions.cluster {
            request = request.header(CLUSTER_HEADER, cluster.to_string());
        }
        request
    }

    /// Asks for the upgrade, and for a WebSocket if a proxy may have prevented that.
    async fn connect(
        &self,
        conditions: Conditions,
    ) -> Result<Result<Box<dyn FollowerConnection>, Refusal>, DialError> {
        let refusal = match upgrade(&self.client, self.request(FOLLOW_PROTOCOL, conditions)).await? {
            Ok(stream) => return Ok(Ok(Box::new(stream))),
            Err(refusal) if refusal.may_be_due_to_proxy() => refusal,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let request = self
            .request(websocket::PROTOCOL, conditions)
            .header(header::SEC_WEBSOCKET_VERSION, websocket::VERSION)
            .header(header::SEC_WEBSOCKET_PROTOCOL, websocket::SUBPROTOCOL)
            .header(header::SEC_WEBSOCKET_KEY, STANDARD.encode(rand::random::<[u8; 16]>()));
        Ok(match upgrade(&self.client, request).await {
            Ok(Ok(stream)) => Ok(Box::new(WebSocket::client(stream))),
            Ok(Err(second)) if second.problem.is_some() => Err(second),
            _ => Err(refusal),
        })
    }
}

async fn upgrade(
    client: &Http,
    request: Builder,
) -> Result<Result<impl FollowerConnection + use<>, Refusal>, DialError> {
    let request = request.body(Bytes::new()).map_err(|error| unreachable_error(&error))?;
    Ok(match client.upgrade(request, UPGRADE_TIMEOUT).await.map_err(|error| unreachable_error(&error))? {
        Ok(stream) => Ok(stream),
        Err(response) => Err(Refusal::read(response).await),
    })
}

/// Describes an error by its root cause, such as "Connection refused".
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn unreachable_error(error: &dyn std::error::Error) -> DialError {
    let cause = root_cause(error);
    if let Some(diagnosis) = client::describe_certificate_refusal(&cause) {
        return DialError::Unreachable(format!(
            "it {diagnosis}; pass a valid one with --follow-cert and --follow-key"
        ));
    }
    let advice = if cause.contains("UnknownIssuer") { "; pass the issuing CA with --follow-ca" } else { "" };
    DialError::Unreachable(cause + advice)
}

/// A response to an upgrade other than 101.
struct Refusal {
    status: StatusCode,
    /// `None` if the response does not come from a node.
    problem: Option<Problem>,
    /// Whether the node states that it is cut off or catching up.
    is_outdated: bool,
}

impl Refusal {
    async fn read(mut response: Response) -> Self {
        let mut body = Vec::new();
        while body.len() < PROBLEM_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        let majority = response.headers.get(MAJORITY_HEADER);
        let is_outdated = majority.is_some_and(|value| value == MAJORITY_UNREACHABLE);
        Self { status: response.status, problem: serde_json::from_slice(&body).ok(), is_outdated }
    }

    fn is_about_token(&self) -> bool {
        self.status == StatusCode::UNAUTHORIZED && self.problem.is_some()
    }

    /// A proxy either rejects an upgrade that it does not know, or removes the header before the node sees it.
    fn may_be_due_to_proxy(&self) -> bool {
        self.problem.is_none() || self.status == StatusCode::UPGRADE_REQUIRED
    }
}

fn to_dial_error(Refusal { status, problem, .. }: Refusal) -> DialError {
    let is_from_node = problem.is_some();
    let detail = problem.as_ref().map_or_else(
        || format!("it answered {status}"),
        |problem| {
            problem
                .detail
                .chars()
                .filter(|character| !character.is_control())
                .take(DETAIL_CHARS_MAX)
                .collect()
        },
    );
    let detail = detail.trim_end_matches('.').to_owned();
    let is_disabled = problem.is_some_and(|problem| problem.slug() == "followers-disabled");
    let unknown_protocol =
        |detail: String| DialError::Unsupported(format!("is not the HTTP address of a node: {detail}"));
    match status {
        _ if is_disabled => DialError::Disabled,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if !is_from_node => {
            DialError::Unreachable(format!("a proxy in front of it refused the upgrade with {status}"))
        }
        // The rest of a 401 is advice for clients, which does not apply to a follower.
        StatusCode::UNAUTHORIZED => DialError::Unauthorized(format!(
            "{}. Create a token with `mangrove token new NAME --follow`, and put it in --follow-token-file",
            detail.split(". ").next().unwrap_or_default()
        )),
        StatusCode::FORBIDDEN => DialError::Unauthorized(detail),
        StatusCode::NOT_FOUND => unknown_protocol(format!("it answered {status}")),
        StatusCode::SERVICE_UNAVAILABLE => DialError::NotReady(detail),
        StatusCode::UPGRADE_REQUIRED => {
            DialError::Unsupported(format!("is behind a proxy that drops the upgrade headers: {detail}"))
        }
        _ if status.is_success() => unknown_protocol(detail),
        _ => DialError::Unreachable(detail),
    }
}

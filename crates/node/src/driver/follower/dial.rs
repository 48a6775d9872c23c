//! Opens connections to upstreams.

use std::path::PathBuf;
use std::time::Duration;

use api::Problem;
use bytes::Bytes;
use client::http::{Http, Response};
use follow::{Address, DialError};
use hyper::{Request, StatusCode, header};
use service::{
    FOLLOW_COMPRESSION, FOLLOW_FEATURES_HEADER, FOLLOW_PROTOCOL, FOLLOW_TYPES, FollowerConnection,
};

use crate::access_token::AccessToken;
use crate::driver::security::credentials::{read_setting_file, warn_if_world_accessible};
use crate::exit::FatalError;
use crate::settings::Settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// The limits on an error response, and on the part of it that is shown.
const PROBLEM_BYTES_MAX: usize = 16 << 10;
const DETAIL_CHARS_MAX: usize = 300;

pub(super) struct Dialer {
    /// The client that verifies nodes against the certificate authorities.
    client: Http,
    trusts_authorities: bool,
    token_file: Option<PathBuf>,
    access_token: Option<AccessToken>,
    accepts_compression: bool,
}

impl Dialer {
    pub fn new(settings: &Settings) -> Result<Self, FatalError> {
        let ca_pem = settings.follow_ca.as_ref().map(|path| read_setting_file("follow_ca", path)).transpose();
        let ca_pem = ca_pem.map_err(FatalError::InvalidSettings)?;
        let uses_https = settings.follow.iter().any(|seed| Address::new(seed).is_https());
        let client = Http::for_nodes(ca_pem.as_deref(), uses_https, CONNECT_TIMEOUT)
            .map_err(|error| FatalError::InvalidSettings(format!("{error}; check the setting follow_ca")))?;
        let mut dialer = Self {
            client,
            trusts_authorities: uses_https || ca_pem.is_some(),
            token_file: settings.follow_token_file.clone(),
            access_token: settings.follow_token.clone(),
            accepts_compression: settings.repair_compression,
        };
        dialer.reload_token().map_err(FatalError::InvalidSettings)?;
        dialer.token_file.iter().for_each(|path| warn_if_world_accessible("follow_token_file", path));
        Ok(dialer)
    }

    pub fn seed_client(&self) -> Http {
        self.client.clone()
    }

    fn reload_token(&mut self) -> Result<(), String> {
        let Some(path) = &self.token_file else { return Ok(()) };
        let text =
            model::text::decode_text(read_setting_file("follow_token_file", path)?).unwrap_or_default();
        self.access_token = Some(AccessToken::parse(text.trim()).ok_or_else(|| {
            "follow_token_file does not contain an access token: `mangrove token new NAME --follow` creates one"
                .to_owned()
        })?);
        Ok(())
    }

    /// Returns a future that opens a connection. The token file is read again, so that replacing a token needs
    /// no restart.
    pub fn dial(
        &mut self,
        address: Address,
    ) -> impl Future<Output = Result<impl FollowerConnection + use<>, DialError>> + Send + use<> {
        if let Err(reason) = self.reload_token() {
            tracing::warn!("{reason}; using the previous token");
        }
        let client = match address.certificate_hash {
            Some(hash) => Http::pinned(move |certificate| blake3::hash(certificate) == hash, CONNECT_TIMEOUT),
            None if address.is_https() && !self.trusts_authorities => {
                Http::for_nodes(None, true, CONNECT_TIMEOUT)
            }
            None => Ok(self.client.clone()),
        };
        let mut request = Request::get(format!("{}/v1/follow", address.url))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, FOLLOW_PROTOCOL);
        request = request.header(FOLLOW_FEATURES_HEADER, FOLLOW_TYPES);
        if self.accepts_compression {
            request = request.header(FOLLOW_FEATURES_HEADER, FOLLOW_COMPRESSION);
        }
        if let Some(access_token) = &self.access_token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {}", access_token.encode()));
        }
        async move {
            let client = client.map_err(|error| unreachable_error(&error))?;
            let request = request.body(Bytes::new()).map_err(|error| unreachable_error(&error))?;
            match client.upgrade(request, UPGRADE_TIMEOUT).await.map_err(|error| unreachable_error(&error))? {
                Ok(stream) => Ok(stream),
                Err(response) => Err(to_dial_error(response).await),
            }
        }
    }
}

/// Describes an error by its root cause, such as "Connection refused".
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn unreachable_error(error: &dyn std::error::Error) -> DialError {
    let cause = root_cause(error);
    let advice = if cause.contains("UnknownIssuer") { "; pass the issuing CA with --follow-ca" } else { "" };
    DialError::Unreachable(cause + advice)
}

async fn to_dial_error(mut response: Response) -> DialError {
    let mut body = Vec::new();
    while body.len() < PROBLEM_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    let (status, problem) = (response.status, serde_json::from_slice::<Problem>(&body).ok());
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
    match status {
        _ if is_disabled => DialError::Disabled,
        // The rest of a 401 is advice for clients, which does not apply to a follower.
        StatusCode::UNAUTHORIZED => DialError::Unauthorized(format!(
            "{}. Create a token with `mangrove token new NAME --follow`, and put it in --follow-token-file",
            detail.split(". ").next().unwrap_or_default()
        )),
        StatusCode::FORBIDDEN => DialError::Unauthorized(detail),
        StatusCode::NOT_FOUND => DialError::Unsupported(format!("it answered {status}")),
        StatusCode::SERVICE_UNAVAILABLE => DialError::NotReady(detail),
        StatusCode::UPGRADE_REQUIRED => DialError::Unsupported(detail),
        _ if status.is_success() => DialError::Unsupported(detail),
        _ => DialError::Unreachable(detail),
    }
}

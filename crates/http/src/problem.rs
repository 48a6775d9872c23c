//! Problem documents (RFC 9457): what a refusal or failure says.

mod kinds;

use std::borrow::Cow;

use api::PROBLEM_TYPE_PREFIX;
use axum::body::Body;
use axum::http::uri::Uri;
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use model::Key;

pub use self::kinds::ProblemKind;
use crate::access::unauthorized;
use crate::error::{ActRefused, ServiceError};
use crate::options::{COPIES, condition_failed};

/// Longest request target that is repeated in a problem's `instance`, in bytes.
const INSTANCE_BYTES_MAX: usize = 2_048;

/// One refusal or failure on its way to the client.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub kind: ProblemKind,
    pub detail: Cow<'static, str>,
    /// Headers beyond Content-Type.
    headers: Vec<(HeaderName, HeaderValue)>,
    /// What goes to the log and not to the client.
    pub logged: Option<String>,
}

impl Problem {
    pub fn new(kind: ProblemKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Problem { kind, detail: detail.into(), headers: Vec::new(), logged: None }
    }

    /// With one more header.
    pub fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// A header that it has, as text.
    pub fn header(&self, name: &HeaderName) -> Option<&str> {
        let header = self.headers.iter().find(|(of, _)| of == name);
        header.and_then(|(_, value)| value.to_str().ok())
    }

    /// A 503 that passes: try again in a second.
    pub fn passing(kind: ProblemKind, detail: impl Into<Cow<'static, str>>) -> Self {
        Problem::new(kind, detail).with(header::RETRY_AFTER, HeaderValue::from_static("1"))
    }

    /// A defect: the reason is for the log.
    pub fn internal(reason: impl Into<String>) -> Self {
        let detail = "This node failed in a way that it should not; whether a write was stored is not known. \
                      Read the key before writing again, and see the node's log.";
        Problem { logged: Some(reason.into()), ..Problem::new(ProblemKind::Internal, detail) }
    }

    /// The document, for an answer that has others beside it.
    pub fn document(&self) -> api::Problem {
        api::Problem {
            kind: format!("{PROBLEM_TYPE_PREFIX}{}", self.kind.slug()),
            title: self.kind.title().to_owned(),
            status: self.kind.status().as_u16(),
            detail: self.detail.clone().into_owned(),
            instance: None,
            retry_after_s: None,
            context: None,
        }
    }

    /// The document as an answer, naming the request it answers.
    pub fn answer(self, uri: &Uri) -> Response {
        let target = uri.path_and_query().map(|target| target.as_str());
        let instance = target.filter(|target| target.len() <= INSTANCE_BYTES_MAX).map(str::to_owned);
        let document = api::Problem { instance, ..self.document() };
        // Strings and a number: this cannot fail, and if it did the status would still be right.
        let body = serde_json::to_vec(&document).unwrap_or_default();
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.kind.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.extend(self.headers);
        response
    }
}

/// The problem itself on its way to the layer, which logs and counts it and writes its document.
impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.kind.status();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<ServiceError> for Problem {
    fn from(error: ServiceError) -> Self {
        use ProblemKind as Kind;
        match error {
            ServiceError::NotReady { reason } => Problem::passing(
                Kind::NotReady,
                format!("{} Nothing was read or stored; try again, or another node.", sentence(&reason)),
            ),
            ServiceError::Stopped { reason } => Problem::new(
                Kind::Stopped,
                format!(
                    "{} Use another node until this one is repaired and started again.",
                    sentence(&reason)
                ),
            ),
            ServiceError::BadContext { reason } => Problem::new(
                Kind::BadContext,
                format!(
                    "{} Send the Mangrove-Context of a GET of this very key, unchanged, or none.",
                    sentence(&reason)
                ),
            ),
            ServiceError::BadTtl { reason } => bad_ttl(&reason),
            ServiceError::ValueTooLarge { limit_bytes } => too_large(limit_bytes),
            ServiceError::AnswerTooLarge { .. }
            | ServiceError::TooManySiblings { .. }
            | ServiceError::ContextTooLarge { .. }
            | ServiceError::TooManyWatches { .. }
            | ServiceError::DiskNearlyFull { .. } => about_limits(&error),
            ServiceError::ConditionFailed { etag, siblings, context } => {
                condition_failed(etag, siblings, context)
            }
            ServiceError::NoSuchNumber { .. }
            | ServiceError::TooFewMembers { .. }
            | ServiceError::TooFewCopies { .. }
            | ServiceError::TooFewAnswers { .. }
            | ServiceError::NotSeenYet => about_quorums(&error),
            ServiceError::NoSuchMember { .. }
            | ServiceError::NotAPeer { .. }
            | ServiceError::MemberDown { .. }
            | ServiceError::DrillsNotAllowed => about_members(&error),
            ServiceError::BadToken { .. }
            | ServiceError::NoSuchToken { .. }
            | ServiceError::TokenExists { .. } => about_tokens(&error),
            ServiceError::ActRefused { why, detail } => Problem::new(act_refused(why), detail),
            ServiceError::Timeout { reason } => Problem::passing(
                Kind::Timeout,
                format!("{} It may still be done: look before you ask again.", sentence(&reason)),
            ),
            ServiceError::Internal { reason } => Problem::internal(reason),
        }
    }
}

/// The problems of reads and writes that several members take part in.
fn about_quorums(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchNumber { wanted, members } => Problem::new(
            Kind::NotSoManyMembers,
            format!(
                "{wanted} members are to take part, and the cluster has {members}. Nothing was stored; ask for as many as \
                 there are, or write 'quorum' or 'all'."
            ),
        ),
        ServiceError::TooFewMembers { wanted, live, members } => Problem::passing(
            Kind::TooFewMembers,
            format!(
                "{live} of {members} members answer, as this node sees it, and {wanted} are to take part. Nothing was \
                 stored; try again, or with fewer members."
            ),
        ),
        ServiceError::TooFewCopies { stored, wanted } => Problem::passing(
            Kind::TooFewCopies,
            format!(
                "The write is stored, by {stored} of the {wanted} members that were to have it in time. It is not undone, \
                 and reaches the others by itself. Read the key before you write again."
            ),
        )
        .with(COPIES, HeaderValue::from(*stored)),
        ServiceError::TooFewAnswers { answered, wanted } => Problem::passing(
            Kind::TooFewAnswers,
            format!(
                "{answered} of the {wanted} members that were to be read have answered in time. Try again, with a longer \
                 'timeout', or read fewer."
            ),
        ),
        _ => Problem::passing(
            Kind::NotSeenYet,
            "This node does not know all yet that the Mangrove-Context covers, and no member that answers does. Try again, \
             with a longer 'timeout', or at the node that gave the token; or send none, for what this node holds.",
        ),
    }
}

/// The problems of what would be too much.
fn about_limits(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::AnswerTooLarge { limit_bytes } => Problem::new(
            Kind::AnswerTooLarge,
            format!(
                "The values read in one batch weigh at most {limit_bytes} bytes together. Read this key in another \
                 batch, or alone."
            ),
        ),
        ServiceError::TooManySiblings { limit } => Problem::new(
            Kind::TooManySiblings,
            format!(
                "The key would have more than {limit} siblings. GET it with ?siblings=true and send the \
                 Mangrove-Context of the answer, so that the write replaces them."
            ),
        ),
        ServiceError::ContextTooLarge { limit } => Problem::new(
            Kind::ContextTooLarge,
            format!(
                "The key was written during {limit} separate runs of nodes, and no more are kept while deletes wait for a \
                 member: mangrove status says for which. Write under another key; this one can still be deleted."
            ),
        ),
        ServiceError::TooManyWatches { limit } => Problem::passing(
            Kind::Overloaded,
            format!(
                "This node has {limit} watches and waiting reads, and takes no more. Try another node, or later."
            ),
        ),
        ServiceError::DiskNearlyFull { free_bytes, kept_bytes } => Problem::new(
            Kind::DiskNearlyFull,
            format!(
                "This node's disk has {} MiB left, and {} MiB are kept free (--disk-kept-free), so that \
                 it goes on. Nothing was stored. Deletes are taken, and free space in time; or write to another node, and \
                 make room on this one.",
                free_bytes >> 20,
                kept_bytes >> 20
            ),
        ),
        _ => Problem::internal(error.to_string()),
    }
}

/// The problems of access tokens.
fn about_tokens(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchToken { name } => Problem::new(
            Kind::NoSuchToken,
            format!("No access token is called '{}'. GET /v1/tokens lists them.", shown(name)),
        ),
        ServiceError::TokenExists { name } if name == "operator" => Problem::new(
            Kind::TokenExists,
            "The access token 'operator' follows from the cluster secret. Choose another name.",
        ),
        ServiceError::TokenExists { name } => Problem::new(
            Kind::TokenExists,
            format!(
                "There is an access token '{}' already, and its secret is known to its holder alone. Revoke that one first, or \
                 choose another name.",
                shown(name)
            ),
        ),
        ServiceError::BadToken { reason } => unauthorized(sentence(reason).trim_end_matches('.')),
        _ => Problem::internal(error.to_string()),
    }
}

/// A client's own text, as far as it is repeated.
fn shown(text: &str) -> String {
    text.chars().take(64).collect()
}

/// The problems of repairs and drills.
fn about_members(error: &ServiceError) -> Problem {
    use ProblemKind as Kind;
    match error {
        ServiceError::NoSuchMember { name, members, removed } => {
            let members = if members.is_empty() { "none yet".to_owned() } else { members.join(", ") };
            let what = removed.clone().unwrap_or_else(|| format!("No member is called '{}'", shown(name)));
            Problem::new(Kind::NoSuchMember, format!("{what}. The members are: {members}."))
        }
        ServiceError::NotAPeer { name } => {
            Problem::new(Kind::NotAPeer, format!("{name} is this node itself. Name another member."))
        }
        ServiceError::MemberDown { name } => Problem::new(
            Kind::MemberDown,
            format!(
                "{name} does not answer, so there is nobody to compare with. Start it, or let it be reached again: a \
                 session then begins by itself."
            ),
        ),
        _ => Problem::new(
            Kind::DrillsNotAllowed,
            "This node takes no drills. Start it with --allow-drills where people practise, not where strangers \
             reach its HTTP port.",
        ),
    }
}

fn act_refused(why: ActRefused) -> ProblemKind {
    match why {
        ActRefused::NotAMember => ProblemKind::NotAMember,
        ActRefused::LastMember => ProblemKind::LastMember,
        ActRefused::NobodyStays => ProblemKind::NobodyStays,
        ActRefused::Oneself => ProblemKind::Oneself,
        ActRefused::MemberAnswers => ProblemKind::MemberAnswers,
        ActRefused::NoMajority => ProblemKind::NoMajority,
    }
}

/// A service's reason as a whole sentence: a capital first, a full stop last.
pub fn sentence(reason: &str) -> String {
    let mut letters = reason.trim().chars();
    let mut text: String =
        letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default();
    if !text.ends_with(['.', '!', '?']) {
        text.push('.');
    }
    text
}

/// Nothing is there under a key; `what` begins the sentence.
pub(crate) fn not_found(key: &Key, what: &str) -> Problem {
    let mut shown = key.to_percent();
    if shown.len() > 256 {
        shown.truncate(256); // ASCII
        shown.push_str("...");
    }
    let detail = format!(
        "{what} the key {shown} on this node. PUT a value first, or see what is there: GET /v1/kv?prefix=."
    );
    Problem::new(ProblemKind::KeyNotFound, detail)
}

/// A time to live that a value cannot have.
pub(crate) fn bad_ttl(reason: &str) -> Problem {
    Problem::new(
        ProblemKind::BadTtl,
        format!(
            "{} Nothing was stored. Write it like ttl=30s, 5m, 12h or 7d, or leave it out for a value that stays.",
            sentence(reason)
        ),
    )
}

/// No room for one more.
pub(crate) fn overloaded() -> Problem {
    let detail =
        "This node is at its limit of requests at once. Nothing was stored; try again, or another node.";
    Problem::passing(ProblemKind::Overloaded, detail)
}

/// A value over `limit_bytes`.
pub(crate) fn too_large(limit_bytes: usize) -> Problem {
    Problem::new(
        ProblemKind::ValueTooLarge,
        format!(
            "A value has at most {limit_bytes} bytes here. Split it over several keys, or raise the node's limit \
             (--value-bytes-max)."
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_kind_has_a_slug_of_its_own_and_says_when_it_comes_and_what_to_do() {
        let slugs: BTreeSet<_> = ProblemKind::ALL.iter().map(|kind| kind.slug()).collect();
        assert_eq!(slugs.len(), ProblemKind::ALL.len());
        for kind in ProblemKind::ALL {
            for text in [kind.when(), kind.act()] {
                assert!(text.ends_with('.') && !text.contains("  "), "{kind:?}: {text:?}");
            }
        }
    }
}

//! The flags that the commands that read or write keys share: quorums, preconditions, and parts of hashes and sets.
//!
//! `HowMany` is a consistency level: a number of members, `quorum` or `all`. `Tags` is a set of ETags.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use client::{HowMany, Part, Tags};
use command::error::CliError;
use command::explain::{explain_conditional_write_error, explain_write_error};

use super::keys;

/// Write quorum options
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WriteQuorumArgs {
    /// Number of members that must store the write on disk before it succeeds: a number, quorum, all or two-zones
    /// [default: a majority, while there is one]
    #[arg(long, value_name = "MEMBERS", default_value = "default", hide_default_value = true)]
    pub(crate) w: HowMany,

    /// How long to wait for those members, at most 20s [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// Write quorum and precondition options
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WriteArgs {
    #[command(flatten)]
    pub(crate) quorum: WriteQuorumArgs,

    /// Proceed only if the latest value has this ETag. Siblings remain, unless you add their ETags after
    /// commas. Use * to match any value. A majority decides conditions, unless --w is 1
    #[arg(long, value_name = "ETAG", value_parser = parse_etags)]
    pub(crate) if_match: Option<Tags>,

    /// Proceed only if no value has this ETag. With *, proceed only if the key has no value
    #[arg(long, value_name = "ETAG", value_parser = parse_etags)]
    pub(crate) if_none_match: Option<Tags>,
}

impl WriteArgs {
    /// Returns the function that converts the error of this write.
    pub(crate) fn error_explainer(&self) -> fn(client::Error) -> CliError {
        let has_condition = self.if_match.is_some() || self.if_none_match.is_some();
        if has_condition { explain_conditional_write_error } else { explain_write_error }
    }
}

/// Read quorum options
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ReadArgs {
    /// Number of members that must respond to the read: a number, quorum or all. With linearizable, the read takes
    /// effect in one order with the key's conditional writes
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    r: HowMany,

    /// How long to wait for those members, at most 20s [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_duration)]
    timeout: Option<Duration>,

    /// Context token from an earlier response for this key. The result is at least as recent as that response
    #[arg(long, value_name = "TOKEN")]
    context: Option<String>,
}

impl From<ReadArgs> for client::ReadOptions {
    fn from(options: ReadArgs) -> Self {
        let ReadArgs { r, timeout, context } = options;
        Self { r, timeout, context }
    }
}

#[derive(Debug, Args)]
#[group(id = "part", multiple = false)]
pub(crate) struct PartArgs {
    /// Apply the command to this field of a hash instead of the whole key. The name is percent-encoded like keys
    #[arg(long, value_name = "NAME")]
    field: Option<OsString>,
    /// Apply the command to this element of a set, which is percent-encoded like keys and has no value
    #[arg(long, value_name = "NAME")]
    element: Option<OsString>,
}

impl PartArgs {
    pub(crate) fn parse(&self) -> Result<Option<Part>, CliError> {
        Ok(match (&self.field, &self.element) {
            (Some(name), _) => Some(Part::Field(keys::parse_prefix(name)?.into())),
            (None, Some(name)) => Some(Part::Element(keys::parse_prefix(name)?.into())),
            (None, None) => None,
        })
    }
}

/// Parses a comma-separated list of ETags. The quotes are optional, because they are awkward to type in a
/// shell.
fn parse_etags(text: &str) -> Result<Tags, String> {
    if text == "*" {
        return Ok(Tags::Any);
    }
    let unquote = |tag: &str| tag.trim().trim_start_matches("W/").trim_matches('"').to_owned();
    let tags: Vec<String> = text.split(',').map(unquote).collect();
    if tags.iter().any(String::is_empty) {
        return Err("expected comma-separated ETags, as printed by `mangrove get --json`".into());
    }
    Ok(Tags::These(tags))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_etags_with_or_without_quotes() {
        let two_tags = Tags::These(vec!["a1".into(), "b2".into()]);
        assert_eq!((parse_etags("*"), parse_etags("a1")), (Ok(Tags::Any), Ok(Tags::one("a1"))));
        assert_eq!(
            (parse_etags("a1, b2"), parse_etags("\"a1\",\"b2\"")),
            (Ok(two_tags.clone()), Ok(two_tags))
        );
        assert_eq!(parse_etags("W/\"a1\""), Ok(Tags::one("a1")));
        assert!(parse_etags("").is_err() && parse_etags("a1,").is_err());
    }
}

//! The flags of a command that reads or writes one key.

use std::time::Duration;

use clap::Args;
use client::{HowMany, Tags};

/// How many members take part in a write
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WriteQuorumArgs {
    /// How many members must store it on disk first: a number, quorum or all
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    pub(crate) w: HowMany,

    /// How long to wait for them, up to 20s; 5s if not given
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_ttl)]
    pub(crate) timeout: Option<Duration>,
}

/// How many members take part in a write, and its conditions
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WriteArgs {
    #[command(flatten)]
    pub(crate) copies: WriteQuorumArgs,

    /// Only if the value still has this ETag; of several siblings all must be named, with commas; * is any value
    #[arg(long, value_name = "ETAG", value_parser = parse_etags)]
    pub(crate) if_match: Option<Tags>,

    /// Only if no value has this ETag; with * only if there is none
    #[arg(long, value_name = "ETAG", value_parser = parse_etags)]
    pub(crate) if_none_match: Option<Tags>,
}

/// How many members take part in a read
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ReadArgs {
    /// How many members must say what they hold: a number, quorum or all
    #[arg(long, value_name = "MEMBERS", default_value = "1")]
    r: HowMany,

    /// How long to wait for them, up to 20s; 5s if not given
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_ttl)]
    timeout: Option<Duration>,

    /// A context token of this key: the answer is no older than what gave it
    #[arg(long, value_name = "TOKEN")]
    context: Option<String>,
}

impl From<ReadArgs> for client::ReadOptions {
    fn from(options: ReadArgs) -> Self {
        let ReadArgs { r, timeout, context } = options;
        Self { r, timeout, context }
    }
}

/// Tags as people type them: quotes would have to be quoted.
fn parse_etags(text: &str) -> Result<Tags, String> {
    if text == "*" {
        return Ok(Tags::Any);
    }
    let tags: Vec<String> = text.split(',').map(|tag| tag.trim().trim_matches('"').to_owned()).collect();
    if tags.iter().any(String::is_empty) {
        return Err(
            "an ETag is as `mangrove get --json` shows it, without quotes; several have commas between"
                .into(),
        );
    }
    Ok(Tags::These(tags))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_etags_with_or_without_quotes() {
        let two = Tags::These(vec!["a1".into(), "b2".into()]);
        assert_eq!((parse_etags("*"), parse_etags("a1")), (Ok(Tags::Any), Ok(Tags::one("a1"))));
        assert_eq!((parse_etags("a1, b2"), parse_etags("\"a1\",\"b2\"")), (Ok(two.clone()), Ok(two)));
        assert!(parse_etags("").is_err() && parse_etags("a1,").is_err());
    }
}

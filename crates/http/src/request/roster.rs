//! Parses the queries that select followers from the roster.

use api::{FollowerState, RosterFilter};
use axum::http::Uri;
use service::{ROSTER_PAGE_MAX, RosterRequest};

use crate::problem::Problem;
use crate::request::target::{Query, take_parsed};

/// An empty value counts as absent, because a form sends one for each empty field.
fn take_text(query: &mut Query, name: &str) -> Option<String> {
    query
        .take(name)
        .filter(|bytes| !bytes.is_empty())
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Parses a query that has a filter, and may have the `other` parameters.
pub(crate) fn parse_filter(uri: &Uri, other: &[&'static str]) -> Result<(RosterFilter, Query), Problem> {
    let allowed = [&["name", "zone", "version", "upstream", "state", "warnings"], other].concat();
    let mut query = Query::parse(uri.query(), &allowed)?;
    let parse_state =
        |text: &str| if text == "any" { Some(None) } else { FollowerState::from_name(text).map(Some) };
    let filter = RosterFilter {
        name: take_text(&mut query, "name"),
        zone: take_text(&mut query, "zone"),
        version: take_text(&mut query, "version"),
        upstream: take_text(&mut query, "upstream"),
        state: take_parsed(
            &mut query,
            "state",
            "connected, disconnected, missing, stopped or any",
            parse_state,
        )?
        .flatten(),
        warnings: query.take_bool("warnings")?,
    };
    Ok((filter, query))
}

pub(crate) fn parse_request(uri: &Uri, default_limit: usize) -> Result<RosterRequest, Problem> {
    let (filter, mut query) = parse_filter(uri, &["start", "limit"])?;
    let parse_limit = |text: &str| text.parse().ok().filter(|limit| *limit <= ROSTER_PAGE_MAX);
    let limit =
        take_parsed(&mut query, "limit", &format!("a number from 0 to {ROSTER_PAGE_MAX}"), parse_limit)?;
    let start = take_text(&mut query, "start").unwrap_or_default();
    Ok(RosterRequest { filter, start, limit: limit.unwrap_or(default_limit) })
}

//! The page that lists, creates and revokes access tokens. The script sends its forms to `/v1/tokens`.

use api::FollowRight;
use axum::http::request::Parts;
use maud::{Html, html};
use service::{Access, AccessToken, Service};

use super::format::{display_name, percent_encode, time_ago, time_until};
use super::page::{PageResult, now_ms};
use crate::request::target::Query;
use crate::state::app::App;

const TOKENS_PER_PAGE: usize = 100;

pub(super) async fn page<S: Service>(app: &App<S>, parts: &Parts, access: &Access) -> PageResult {
    let start = Query::parse(parts.uri.query(), &["start"])?.take("start").unwrap_or_default();
    let mut tokens = app.service.admin(access)?.list_access_tokens().await?;
    tokens.retain(|token| token.name.as_bytes() >= start.as_slice());
    let now_ms = now_ms();
    let main = html! {
        section {
            h1 { "Access tokens" }
            (render_create_form())
            noscript { p.quiet { "Changes from here need JavaScript. In a terminal, run " code { "mangrove token" } "." } }
            div #tokens {
                @if tokens.is_empty() {
                    p.quiet { "There are no tokens to list. The operator's token comes from the cluster secret." }
                } @else {
                    div.scrolls {
                        table {
                            thead { tr { th { "token" } th { "may" } th { "expires" } td {} } }
                            tbody { @for token in tokens.iter().take(TOKENS_PER_PAGE) { (render_row(token, now_ms)) } }
                        }
                    }
                }
                @if let Some(next) = tokens.get(TOKENS_PER_PAGE) {
                    p.more { a rel="next" href={ "/dashboard/tokens?start=" (percent_encode(&next.name)) } { "Next page" } }
                }
            }
        }
    };
    Ok(("Tokens".to_owned(), main))
}

fn render_row(token: &AccessToken, now_ms: u64) -> Html {
    html! {
        tr {
            th scope="row" {
                (token.name)
                @if let Some(made) = &token.made { small { "created " (time_ago(made.0, now_ms)) } }
            }
            td { @for right in describe_rights(token) { div { (right) } } }
            td { @if let Some(expires) = &token.expires { (time_until(expires.0, now_ms)) } @else { "never" } }
            td {
                details data-script hidden {
                    summary { "Revoke" }
                    form data-revokes=(token.name) {
                        p { "Every client with a token of this name will be refused." }
                        button.danger { "Revoke" }
                        output role="status" {}
                    }
                }
            }
        }
    }
}

/// Returns phrases that can follow "may".
fn describe_rights(token: &AccessToken) -> Vec<String> {
    let flags = [
        (token.admin, "administer the cluster, and read and write all keys"),
        (token.follow.is_some() && token.scope.is_none(), "follow"),
        (token.follow == Some(FollowRight::Relay), "relay"),
        (token.report, "report on bundles"),
    ];
    let mut rights: Vec<String> =
        flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, right)| right.to_owned()).collect();
    let scope = token.scope.as_deref().unwrap_or_default();
    for (verb, prefixes) in [("follow", scope), ("read", &token.read), ("write", &token.write)] {
        rights.extend(prefixes.iter().map(|encoded| match model::prefix_from_percent(encoded) {
            Ok(prefix) if prefix.is_empty() => format!("{verb} all keys"),
            prefix => {
                format!("{verb} {}\u{2026}", display_name(prefix.as_deref().unwrap_or(encoded.as_bytes())))
            }
        }));
    }
    if rights.is_empty() {
        rights.push("see the cluster and its metrics".to_owned());
    }
    rights
}

fn render_create_form() -> Html {
    html! {
        details #new data-script hidden {
            summary { "Create a token" }
            form.write data-creates-token {
                label for="name" { "Name" }
                input #name name="name" required maxlength="63" autocomplete="off" spellcheck="false";
                label for="holder" { "For" }
                select #holder name="holder" {
                    option value="application" { "an application" }
                    option value="agent" { "a bundle agent" }
                    option value="leaf" { "a follower" }
                    option value="relay" { "a relay" }
                    option value="admin" { "an admin" }
                }
                @for (name, label) in [("read", "May read"), ("write", "May write")] {
                    label for=(name) { (label) }
                    textarea id=(name) name=(name) rows="2" spellcheck="false" placeholder="One prefix on each line, or * for all keys" {}
                }
                label for="scope" { "Follows only" }
                textarea #scope name="scope" rows="2" spellcheck="false" placeholder="For a follower or relay: one prefix on each line, or nothing for all keys" {}
                label for="ttl" { "Expires after" }
                input #ttl name="ttl" placeholder="Never, or a time such as 90d" autocomplete="off" spellcheck="false";
                button { "Create" }
                output role="status" {}
            }
            div #created hidden role="status" {
                p { "Copy the token " b {} " now. It cannot be shown again." }
                pre tabindex="0" {}
            }
        }
    }
}

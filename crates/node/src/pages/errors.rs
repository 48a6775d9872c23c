//! docs/errors.md, made from the kinds of problem.

use api::PROBLEM_TYPE_PREFIX;
use http_api::ProblemKind;

use crate::pages;

const HEAD: &str = "\
# Errors

Every refusal and failure is a problem document (RFC 9457), of the type `application/problem+json`:

```json
{\"type\":\"urn:mangrove:problem:bad-limit\",\"title\":\"Bad limit\",\"status\":400,
 \"detail\":\"'limit' is a number from 1 to 1000. Go on from where the answer says 'next', or ask for any number with Accept: application/x-ndjson.\",
 \"instance\":\"/v1/kv?limit=0\"}
```

- `type` and `status` are part of the API: programs can rely on them. The types below follow `urn:mangrove:problem:`.
- `title` and `detail` are for people. `detail` says what to do.
- `instance` is the path and query of the request. It is left out if it is longer than 2,048 bytes.
- Every 503 that may pass has a `Retry-After` header, in seconds. Only `writes-stopped` has none.

## What to retry

| answer to a write | stored? | what to do |
|---|---|---|
| 503, and the table below says \"no\" | no | send the same request again: here after `Retry-After`, or to another node |
| 507 | no | send it to another node |
| any other error that says \"no\" | no | what the table below says: mostly, correct the request |
| `too-few-copies` | yes, by fewer members than `w` asks for | nothing: the write reaches the others |
| an error that says \"perhaps\" | not known | read the key first, here or at another node |
| no answer | not known | read the key first; after a batch, each of its keys |

If you send a write twice, without a context token and to the same node, one value remains. Two siblings with the same content remain
if you send it twice with the same token, or to two nodes that have not heard of each other's write yet. The Rust client and
the command line repeat a write at another endpoint only if it was certainly not stored.

## All types

| type | status | when | stored? | what to do |
|---|---|---|---|---|
";

const FOOT: &str = "
Some requests are not valid HTTP/1: the request line cannot be parsed, there are more than 100 headers, or the target has more than
64 KiB. The node answers them with a status alone, and closes the connection.

This page is generated from the program.
";

/// The whole page.
fn page() -> String {
    let mut text = HEAD.to_owned();
    text.extend(ProblemKind::ALL.iter().copied().map(row));
    text + FOOT
}

fn row(kind: ProblemKind) -> String {
    let stored = match kind.stored() {
        Some(false) => "no",
        Some(true) => "**yes**",
        None => "perhaps",
    };
    let (slug, status) = (kind.slug(), kind.status().as_u16());
    format!("| `{slug}` | {status} | {} | {stored} | {} |\n", kind.when(), kind.act())
}

#[test]
fn the_errors_page_is_what_the_table_says() {
    pages::hold("errors.md", &page());
}

/// The client repeats a write elsewhere by what it makes of a problem alone.
#[test]
fn the_client_takes_nothing_for_unstored_that_the_errors_page_does_not() {
    for kind in ProblemKind::ALL {
        let problem = client::Problem {
            kind: format!("{PROBLEM_TYPE_PREFIX}{}", kind.slug()),
            title: kind.title().to_owned(),
            status: kind.status().as_u16(),
            detail: String::new(),
            instance: None,
            retry_after_s: None,
            context: None,
        };
        assert!(kind.stored() == Some(false) || !problem.stored_nothing(), "{kind:?}");
    }
}

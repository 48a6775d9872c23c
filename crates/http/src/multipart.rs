//! All siblings of a key as parts of one body (RFC 2046, 5.1), for clients that want the bytes as they are.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;

use super::options;
use crate::accept;
use crate::options::EXPIRES;
use crate::problem::Problem;
use crate::service::{Read, Version};

const MULTIPART: &str = "multipart/mixed";
const JSON: &str = "application/json";
/// What a part takes beside its value, about.
const PART_BYTES: usize = 256;

/// Whether a client would rather have parts than JSON: it names them in Accept, and JSON not before them.
pub(crate) fn is_wanted(sent: &HeaderMap) -> bool {
    let mut best = ("", 0);
    for (kind, weight) in accept::named(sent) {
        let known = [MULTIPART, JSON].into_iter().find(|known| known.eq_ignore_ascii_case(kind));
        let (Some(kind), Some(weight)) = (known, weight) else { continue };
        if weight > best.1 {
            best = (kind, weight);
        }
    }
    best.0 == MULTIPART
}

/// Every sibling, the one of the greatest dot first. `boundary` is nothing that whoever wrote a value could foresee.
pub(crate) fn all(read: &Read, boundary: u128) -> Result<Response, Problem> {
    let boundary = format!("{boundary:032x}");
    let values: usize = read.siblings.iter().map(|sibling| sibling.value.len() + PART_BYTES).sum();
    let mut body = Vec::with_capacity(values + PART_BYTES);
    for sibling in &read.siblings {
        body.extend_from_slice(head(&boundary, sibling).as_bytes());
        body.extend_from_slice(&sibling.value);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    let mut response = Response::new(Body::from(body));
    let kind = HeaderValue::from_str(&format!("{MULTIPART}; boundary={boundary}"))
        .map_err(|_| Problem::internal("a boundary that no header can hold"))?;
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// What stands before a value. Its content type holds no line's end: the API takes none that does.
fn head(boundary: &str, sibling: &Version) -> String {
    let kind = sibling.content_type.as_deref().unwrap_or("application/octet-stream");
    let mut head = format!("--{boundary}\r\nContent-Type: {kind}\r\nETag: \"{}\"\r\n", sibling.etag);
    let expires = options::time(sibling.expires_ms);
    if let Some(at) = expires.as_ref().and_then(|at| at.to_str().ok()) {
        head.push_str(&format!("{EXPIRES}: {at}\r\n"));
    }
    head.push_str("\r\n");
    head
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_come_only_to_who_asks_for_them() {
        for (accept, wanted) in [
            ("multipart/mixed", true),
            ("Multipart/Mixed; q=0.5", true),
            ("text/html, multipart/mixed;q=0.9, */*;q=0.1", true),
            ("application/json;q=0.5, multipart/mixed;q=0.6", true),
            ("multipart/mixed, application/json", true),
            ("application/json, multipart/mixed", false),
            ("application/json, multipart/mixed;q=0.999", false),
            ("multipart/mixed;q=0", false),
            ("multipart/mixed;q=2", false),
            ("multipart/mixed;q=x", false),
            ("multipart/*", false),
            ("*/*", false),
            ("", false),
        ] {
            let sent = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(is_wanted(&sent), wanted, "{accept}");
        }
        assert!(!is_wanted(&HeaderMap::new()));
    }
}

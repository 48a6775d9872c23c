//! A blocking HTTP client for the system tests. It does not use the client crate, so that a bug in that crate
//! cannot hide a bug in the server.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::LazyLock;

use base64::Engine;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Method, Request, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::timing::REQUEST_TIMEOUT;
use super::view::ClusterView;

/// The prefix of the error message for a request that was never sent because connecting failed.
pub const NOT_SENT_PREFIX: &str = "no connection to";

static CLIENT: LazyLock<(Runtime, Client<HttpConnector, Full<Bytes>>)> = LazyLock::new(|| {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    (Runtime::new().unwrap(), Client::builder(TokioExecutor::new()).build(connector))
});

#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

/// The values of all siblings of a key, and the context token that covers them.
#[derive(Debug, Clone, Default)]
pub struct Siblings {
    pub values: BTreeSet<String>,
    pub context: Option<String>,
}

/// A client for the HTTP API of one node. The caller must encode keys where necessary (see
/// [`percent_encode`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Api {
    pub address: SocketAddr,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// Returns the last segment of the problem `type`, or `None` if the response is not a complete problem
    /// document.
    pub fn problem_type(&self) -> Option<String> {
        if self.header("content-type") != Some("application/problem+json") {
            return None;
        }
        let document = self.json();
        let is_complete = document["status"] == self.status
            && document["title"].as_str().is_some_and(|title| !title.is_empty())
            && document["detail"].as_str().is_some_and(|detail| detail.len() > 10);
        let problem_type = document["type"].as_str()?.strip_prefix("urn:mangrove:problem:")?;
        is_complete.then(|| problem_type.to_owned())
    }
}

impl Api {
    /// Sends a request. An error means that no response arrived, so the request may or may not have been
    /// processed. If it was never sent, the error starts with [`NOT_SENT_PREFIX`].
    pub fn send(
        self,
        method: Method,
        target: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Response, String> {
        // Spaces are encoded here so that tests can write them literally.
        let target = target.replace(' ', "%20");
        let uri: Uri = format!("http://{}{target}", self.address).parse().unwrap();
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        send_request(self.address, request.body(Full::new(body.into())).unwrap())
    }

    pub fn fetch(self, target: &str) -> Result<Response, String> {
        self.send(Method::GET, target, &[], "")
    }

    /// Returns the value of one series of `/metrics`.
    #[track_caller]
    pub fn metric(self, series: &str) -> f64 {
        let text = self.fetch("/metrics").unwrap().text();
        text.lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
            .expect(series)
    }

    pub fn try_put(self, key: &str, value: impl Into<Bytes>) -> Result<Response, String> {
        self.send(Method::PUT, &key_path(key), &[], value)
    }

    pub fn try_delete(self, key: &str) -> Result<Response, String> {
        self.send(Method::DELETE, &key_path(key), &[], "")
    }

    /// Writes a value and asserts that the response is a 2xx.
    #[track_caller]
    pub fn put(self, key: &str, value: impl Into<Bytes>) -> Response {
        expect_success(self.try_put(key, value))
    }

    /// Writes a value that replaces what the context token covers.
    #[track_caller]
    pub fn put_with_context(self, key: &str, value: &str, context: &str) -> Response {
        expect_success(self.send(
            Method::PUT,
            &key_path(key),
            &[("mangrove-context", context)],
            value.to_owned(),
        ))
    }

    #[track_caller]
    pub fn delete(self, key: &str) -> Response {
        expect_success(self.try_delete(key))
    }

    /// Starts a drill that isolates the node from its peers for `duration`.
    #[track_caller]
    pub fn isolate(self, duration: &str) -> Response {
        let body = format!(r#"{{"isolate": "{duration}"}}"#);
        expect_success(self.send(Method::POST, "/v1/drills", &[("content-type", "application/json")], body))
    }

    #[track_caller]
    pub fn get(self, key: &str) -> Response {
        self.fetch(&key_path(key)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the key's value, or `None` on a 404. Panics on any status other than 200 or 404.
    #[track_caller]
    pub fn get_value(self, key: &str) -> Option<Vec<u8>> {
        let response = self.get(key);
        match response.status {
            200 => Some(response.body),
            404 => None,
            status => panic!("GET {key} from {}: {status} {}", self.address, response.text()),
        }
    }

    #[track_caller]
    pub fn get_text(self, key: &str) -> Option<String> {
        self.get_value(key).map(|value| String::from_utf8(value).unwrap())
    }

    /// Returns all siblings of the key. The set of values is empty if the key does not exist.
    #[track_caller]
    pub fn siblings(self, key: &str) -> Siblings {
        self.try_siblings(key).unwrap_or_else(|error| panic!("siblings of {key}: {error}"))
    }

    pub fn try_siblings(self, key: &str) -> Result<Siblings, String> {
        let response = self.fetch(&format!("{}?siblings=true", key_path(key)))?;
        let context = response.header("mangrove-context").map(str::to_owned);
        match response.status {
            200 => {}
            404 => return Ok(Siblings { values: BTreeSet::new(), context }),
            status => return Err(format!("{status} {}", response.text())),
        }
        let json = response.json();
        let values: BTreeSet<String> = json["siblings"]
            .as_array()
            .unwrap()
            .iter()
            .map(|sibling| decode_base64(&sibling["value"]))
            .collect();
        Ok(Siblings { values, context })
    }

    /// Returns all keys with the given prefix, encoded as in the listing. Follows pagination to the end.
    #[track_caller]
    pub fn list_keys(self, prefix: &str) -> Vec<String> {
        let (mut keys, mut start) = (Vec::new(), None::<String>);
        loop {
            let start_param =
                start.map(|start| format!("&start={}", start.replace('&', "%26"))).unwrap_or_default();
            let page =
                expect_success(self.fetch(&format!("/v1/kv?prefix={prefix}&limit=500{start_param}"))).json();
            let items = page["items"].as_array().unwrap();
            keys.extend(items.iter().map(|item| item["key"].as_str().unwrap().to_owned()));
            match page["next"].as_str() {
                Some(next) => start = Some(next.to_owned()),
                None => return keys,
            }
        }
    }

    /// Fetches the node's view of the cluster from `/v1/cluster`.
    pub fn view(self) -> Result<ClusterView, String> {
        let response = self.fetch("/v1/cluster")?;
        if response.status != 200 {
            return Err(format!("{}: {} {}", self.address, response.status, response.text()));
        }
        serde_json::from_slice(&response.body).map_err(|error| format!("{error}: {}", response.text()))
    }
}

/// Sends a request and reads the whole response. `server` is used only in error messages.
fn send_request(server: SocketAddr, request: Request<Full<Bytes>>) -> Result<Response, String> {
    let (runtime, client) = &*CLIENT;
    let exchange = async {
        let (parts, body) = client.request(request).await.map_err(RequestError::Request)?.into_parts();
        let body = body.collect().await.map_err(RequestError::Body)?.to_bytes().to_vec();
        Ok::<_, RequestError>(Response { status: parts.status.as_u16(), headers: parts.headers, body })
    };
    let result = runtime.block_on(async { timeout(REQUEST_TIMEOUT, exchange).await });
    result.unwrap_or(Err(RequestError::Timeout)).map_err(|error| {
        let is_unsent = matches!(&error, RequestError::Request(error) if error.is_connect());
        format!("{} {server}: {error:?}", if is_unsent { NOT_SENT_PREFIX } else { "no response from" })
    })
}

#[derive(Debug)]
#[expect(dead_code, reason = "the fields are read only through `Debug`")]
enum RequestError {
    Request(Error),
    Body(hyper::Error),
    Timeout,
}

fn key_path(key: &str) -> String {
    format!("/v1/kv/{key}")
}

#[track_caller]
fn expect_success(response: Result<Response, String>) -> Response {
    let response = response.unwrap_or_else(|error| panic!("{error}"));
    assert!(response.is_success(), "{} {}", response.status, response.text());
    response
}

/// Percent-encodes bytes for a URL path. Unreserved characters and slashes are left unchanged.
pub fn percent_encode(bytes: &[u8]) -> String {
    let encode_byte = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => {
            char::from(*byte).to_string()
        }
        other => format!("%{other:02X}"),
    };
    bytes.iter().map(encode_byte).collect()
}

fn decode_base64(value: &Value) -> String {
    let bytes = base64::engine::general_purpose::STANDARD.decode(value.as_str().unwrap()).unwrap();
    String::from_utf8(bytes).unwrap()
}

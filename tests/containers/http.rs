//! Plain HTTP, as any client speaks it: the tests must not share a mistake with the client crate.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request};
use jiff::Timestamp;
use serde_json::Value;
use std::time::Duration;

use crate::support::{send_request, wait_until};

/// What a GET of a key answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyResponse {
    pub status: u16,
    pub siblings: Option<String>,
    pub body: String,
}

/// An HTTP client that waits for its answers.
pub struct HttpClient;

impl HttpClient {
    /// Writes a value; anything but a 2xx fails the test.
    pub fn put(&self, base_url: &str, key: &str, value: &str) {
        self.write(Method::PUT, &key_url(base_url, key), value);
    }

    pub fn delete(&self, base_url: &str, key: &str) {
        self.write(Method::DELETE, &key_url(base_url, key), "");
    }

    fn write(&self, method: Method, url: &str, body: &str) {
        let response = self.send(method, url, body).unwrap();
        assert!((200..300).contains(&response.status), "{response:?}");
    }

    pub fn get(&self, base_url: &str, key: &str) -> KeyResponse {
        self.send(Method::GET, &key_url(base_url, key), "").unwrap()
    }

    /// Every sibling's value as text, in the order of the text.
    pub fn siblings(&self, base_url: &str, key: &str) -> Vec<String> {
        let response =
            self.send(Method::GET, &format!("{}?siblings=true", key_url(base_url, key)), "").unwrap();
        assert_eq!(response.status, 200, "{response:?}");
        let json: Value = serde_json::from_str(&response.body).unwrap();
        let mut values: Vec<String> = json["siblings"]
            .as_array()
            .unwrap()
            .iter()
            .map(|sibling| decode_base64(&sibling["value"]))
            .collect();
        values.sort();
        values
    }

    /// What the node says about the cluster; `None` while it does not answer.
    pub fn cluster_view(&self, base_url: &str) -> Option<Value> {
        let response = self.send(Method::GET, &format!("{base_url}/v1/cluster"), "").ok()?;
        serde_json::from_str(&response.body).ok().filter(|_| response.status == 200)
    }

    fn send(&self, method: Method, url: &str, body: &str) -> Result<KeyResponse, String> {
        let request = Request::builder().method(method).uri(url);
        let response = send_request(url, request.body(Full::new(Bytes::from(body.to_owned()))).unwrap())?;
        let siblings = response.header("mangrove-siblings").map(str::to_owned);
        Ok(KeyResponse { status: response.status, siblings, body: response.text() })
    }

    /// Waits until the nodes at all these addresses show one root, and gives it back.
    pub fn wait_equal_roots(&self, base_urls: &[String], timeout: Duration) -> String {
        wait_until("equal roots", timeout, || {
            let roots: Vec<Option<String>> = base_urls
                .iter()
                .map(|base_url| {
                    self.cluster_view(base_url).and_then(|view| view["root"].as_str().map(str::to_owned))
                })
                .collect();
            match roots.first() {
                Some(Some(root)) if roots.iter().all(|other| other.as_ref() == Some(root)) => {
                    Ok(root.clone())
                }
                _ => Err(format!("{roots:?}")),
            }
        })
    }

    /// Waits until a node has forgotten the deletes from before `since`.
    pub fn wait_watermark(&self, base_url: &str, since: Timestamp, timeout: Duration) {
        wait_until(format!("a watermark past {since}"), timeout, || {
            let view = self.cluster_view(base_url).unwrap_or_default();
            let watermark = view["forgetting"]["watermark"]
                .as_str()
                .and_then(|watermark| watermark.parse::<Timestamp>().ok());
            if watermark.is_some_and(|watermark| watermark > since) {
                Ok(())
            } else {
                Err(format!("{view:#}"))
            }
        });
    }

    /// Waits until a node says that it was proven identical with the member of this name later than `since`.
    pub fn wait_in_sync(&self, base_url: &str, member: &str, since: Timestamp, timeout: Duration) {
        wait_until(format!("proven identical with {member} since {since}"), timeout, || {
            let view = self.cluster_view(base_url).unwrap_or_default();
            let members = view["members"].as_array().cloned().unwrap_or_default();
            let last_identical = members
                .iter()
                .find(|row| row["name"] == member)
                .and_then(|row| row["last_identical"].as_str()?.parse::<Timestamp>().ok());
            if last_identical.is_some_and(|last_identical| last_identical > since) {
                Ok(())
            } else {
                Err(format!("{view:#}"))
            }
        });
    }
}

fn key_url(base_url: &str, key: &str) -> String {
    format!("{base_url}/v1/kv/{key}")
}

/// Values stand in JSON as base64.
fn decode_base64(value: &Value) -> String {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::STANDARD.decode(value.as_str().unwrap()).unwrap();
    String::from_utf8(bytes).unwrap()
}

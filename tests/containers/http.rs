//! Plain HTTP, as any client speaks it: the tests must not share a mistake with the client crate.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request};
use jiff::Timestamp;
use serde_json::Value;
use std::time::Duration;

use crate::support::{request_to, until};

/// What a GET of a key answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub siblings: Option<String>,
    pub body: String,
}

/// An HTTP client that waits for its answers.
pub struct Http;

impl Http {
    /// Writes a value; anything but a 2xx fails the test.
    pub fn put(&self, node: &str, key: &str, value: &str) {
        self.write(Method::PUT, &kv(node, key), value);
    }

    pub fn delete(&self, node: &str, key: &str) {
        self.write(Method::DELETE, &kv(node, key), "");
    }

    fn write(&self, method: Method, url: &str, body: &str) {
        let answer = self.send(method, url, body).unwrap();
        assert!((200..300).contains(&answer.status), "{answer:?}");
    }

    pub fn get(&self, node: &str, key: &str) -> Answer {
        self.send(Method::GET, &kv(node, key), "").unwrap()
    }

    /// Every sibling's value as text, in the order of the text.
    pub fn siblings(&self, node: &str, key: &str) -> Vec<String> {
        let answer = self.send(Method::GET, &format!("{}?siblings=true", kv(node, key)), "").unwrap();
        assert_eq!(answer.status, 200, "{answer:?}");
        let json: Value = serde_json::from_str(&answer.body).unwrap();
        let mut values: Vec<String> =
            json["siblings"].as_array().unwrap().iter().map(|sibling| decoded(&sibling["value"])).collect();
        values.sort();
        values
    }

    /// What the node says about the cluster; `None` while it does not answer.
    pub fn cluster(&self, node: &str) -> Option<Value> {
        let answer = self.send(Method::GET, &format!("{node}/v1/cluster"), "").ok()?;
        serde_json::from_str(&answer.body).ok().filter(|_| answer.status == 200)
    }

    fn send(&self, method: Method, url: &str, body: &str) -> Result<Answer, String> {
        let request = Request::builder().method(method).uri(url);
        let answer = request_to(url, request.body(Full::new(Bytes::from(body.to_owned()))).unwrap())?;
        let siblings = answer.header("mangrove-siblings").map(str::to_owned);
        Ok(Answer { status: answer.status, siblings, body: answer.text() })
    }

    /// Waits until the nodes at all these addresses show one root, and gives it back.
    pub fn wait_equal_roots(&self, nodes: &[String], at_most: Duration) -> String {
        until("equal roots", at_most, || {
            let roots: Vec<Option<String>> = nodes
                .iter()
                .map(|node| self.cluster(node).and_then(|view| view["root"].as_str().map(str::to_owned)))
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
    pub fn wait_watermark(&self, node: &str, since: Timestamp, at_most: Duration) {
        until(format!("a watermark past {since}"), at_most, || {
            let view = self.cluster(node).unwrap_or_default();
            let at = view["forgetting"]["watermark"].as_str().and_then(|at| at.parse::<Timestamp>().ok());
            if at.is_some_and(|at| at > since) { Ok(()) } else { Err(format!("{view:#}")) }
        });
    }

    /// Waits until a node says that it was proven identical with the member of this name later than `since`.
    pub fn wait_identical(&self, node: &str, member: &str, since: Timestamp, at_most: Duration) {
        until(format!("proven identical with {member} since {since}"), at_most, || {
            let view = self.cluster(node).unwrap_or_default();
            let members = view["members"].as_array().cloned().unwrap_or_default();
            let last = members
                .iter()
                .find(|one| one["name"] == member)
                .and_then(|one| one["last_identical"].as_str()?.parse::<Timestamp>().ok());
            if last.is_some_and(|last| last > since) { Ok(()) } else { Err(format!("{view:#}")) }
        });
    }
}

fn kv(node: &str, key: &str) -> String {
    format!("{node}/v1/kv/{key}")
}

/// Values stand in JSON as base64.
fn decoded(value: &Value) -> String {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::STANDARD.decode(value.as_str().unwrap()).unwrap();
    String::from_utf8(bytes).unwrap()
}

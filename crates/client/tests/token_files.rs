//! Tests token files, access files and the rotation of a token.

use std::ffi::OsStr;
use std::fs;
use std::process::Command;

use client::{Client, Error, KeyRange};
use credentials::access_token::AccessToken;
use credentials::secret::Secret;
use tempfile::NamedTempFile;
use test_support::authority::TestAuthority;
use tokio::join;

use crate::support::log::Log;
use crate::support::manual::{ManualServer, problem};
use crate::support::{key, start_node, unused_address};

const CHILD_VARIABLE: &str = "IS_CHILD_OF_TEST";

fn file_with(contents: impl AsRef<[u8]>) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, contents).unwrap();
    file
}

fn access_file(endpoint: &str, ca_pem: &str, token: &str) -> String {
    format!(
        "# Mangrove access file, format 1. Keep it private.\nendpoints {endpoint}\n{ca_pem}token {token}\n"
    )
}

/// Responds to the next request with this status, and returns the request's token.
async fn received_token(server: &ManualServer, status: u16) -> String {
    let request = server.respond(status, &problem("bad-token")).await.request;
    request.lines().find_map(|line| line.strip_prefix("authorization: Bearer ")).unwrap().to_owned()
}

#[tokio::test]
async fn repeats_a_refused_write_once_the_file_has_a_new_token() {
    let log = Log::capture();
    let server = ManualServer::start().await;
    let file = file_with("old\n");
    let client = Client::new([server.address()]).unwrap().with_token_file(&file).unwrap();
    let key = key("k");
    for contents in ["old", "", "half a token"] {
        fs::write(&file, contents).unwrap();
        let (result, token) = join!(client.put(&key, ""), received_token(&server, 401));
        assert!(matches!(result, Err(Error::Problem(_))) && token == "old", "{result:?}");
    }
    assert_eq!(log.count("reading the token file has failed"), 1);

    fs::write(&file, "rotated").unwrap();
    let clone = client.clone();
    let responses = async { [received_token(&server, 401).await, received_token(&server, 200).await] };
    let (result, tokens) = join!(client.put(&key, ""), responses);
    result.unwrap();
    assert_eq!(tokens, ["old", "rotated"]);
    assert_eq!(join!(clone.get(&key), received_token(&server, 200)).1, "rotated");
    assert_eq!((log.count("has read a new token"), log.count("rotated")), (1, 0));
}

#[tokio::test]
async fn request_that_the_token_forbids_is_repeated_with_a_new_one() {
    let server = ManualServer::start().await;
    let file = file_with("narrow");
    let client = Client::new([server.address()]).unwrap().with_token_file(&file).unwrap();
    fs::write(&file, "wide").unwrap();
    let responses = async { [received_token(&server, 403).await, received_token(&server, 200).await] };
    let key = key("k");
    assert_eq!(join!(client.put(&key, ""), responses).1, ["narrow", "wide"]);
}

#[tokio::test]
async fn watch_follows_a_rotation() {
    let server = ManualServer::start().await;
    let file = file_with("old");
    let client = Client::new([server.address()]).unwrap().with_token_file(&file).unwrap();
    fs::write(&file, "new").unwrap();
    let responses = async { [received_token(&server, 401).await, received_token(&server, 200).await] };
    let (watch, tokens) = join!(client.watch(b"", Default::default()), responses);
    assert!(watch.is_ok());
    assert_eq!(tokens, ["old", "new"]);
}

#[tokio::test]
async fn reads_each_kind_of_file_however_it_was_saved() {
    let server = ManualServer::start().await;
    let secret = Secret::random();
    let token = AccessToken::operator(&secret).encode();
    let key = key("k");
    for text in [format!("{token}\n"), format!("{}\n", secret.encode()), access_file("a:1", "", &token)] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for contents in [text.into_bytes(), windows.into_bytes(), utf16] {
            let client =
                Client::new([server.address()]).unwrap().with_token_file(file_with(contents)).unwrap();
            assert_eq!(join!(client.get(&key), received_token(&server, 200)).1, token);
        }
    }
}

#[test]
fn unusable_file_is_an_error_that_reveals_no_credential() {
    let client = Client::new([crate::support::unused_address().to_string()]).unwrap();
    let token = AccessToken::random("web").encode();
    for (contents, cause) in [
        (String::new(), "neither one token"),
        (format!("{token}\n{token}"), "neither one token"),
        (access_file("a:1", "", &token[..30]), "may be truncated"),
        (Secret::random().encode()[..40].to_owned(), "truncated or altered"),
        ("a".repeat(2 << 20), "longer than 1 MiB"),
    ] {
        let error = client.clone().with_token_file(file_with(contents)).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("mangrove-"), "{error}");
    }
    let error = client.with_token_file(&token).unwrap_err().to_string();
    assert!(error.contains("looks like a credential") && !error.contains(&token), "{error}");
}

async fn run_child(variables: &[(&str, &OsStr)]) -> String {
    run_test("from_env_takes_its_defaults_from_an_access_file", variables).await
}

/// Runs a test of this file in a process that has only these variables, and returns its output.
async fn run_test(name: &str, variables: &[(&str, &OsStr)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("token_files::{name}")]);
    command.arg("--show-output");
    command.env_clear().env(CHILD_VARIABLE, "1").envs(variables.iter().copied());
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn from_env_takes_its_defaults_from_an_access_file() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        let result = async { Client::from_env()?.get(&key("k")).await }.await;
        return println!("{result:?}");
    }
    let listed = ManualServer::start().await;
    let other = ManualServer::start().await;
    let token = AccessToken::random("web").encode();
    let file = file_with(access_file(&listed.address(), "", &token));
    let token_file = ("MANGROVE_TOKEN_FILE", file.path().as_os_str());
    let variables = [token_file];
    assert_eq!(join!(run_child(&variables), received_token(&listed, 200)).1, token);

    let address = other.address();
    let endpoints = ("MANGROVE_ENDPOINTS", address.as_ref());
    let variables = [token_file, endpoints];
    assert_eq!(join!(run_child(&variables), received_token(&other, 200)).1, token);
    let variables = [token_file, endpoints, ("MANGROVE_TOKEN", "own".as_ref())];
    assert_eq!(join!(run_child(&variables), received_token(&other, 200)).1, "own");

    let damaged_ca = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    fs::write(&file, access_file(&listed.address(), damaged_ca, &token)).unwrap();
    assert!(run_child(&[token_file]).await.contains("cannot use the CA certificates"));
    let ca = file_with(TestAuthority::new().ca_pem());
    let variables = [token_file, ("MANGROVE_CA", ca.path().as_os_str())];
    assert_eq!(join!(run_child(&variables), received_token(&listed, 200)).1, token);
}

#[tokio::test]
async fn from_env_moves_to_the_new_endpoints_of_its_access_file() {
    let Some(path) = std::env::var_os(CHILD_VARIABLE).and(std::env::var_os("MANGROVE_TOKEN_FILE")) else {
        let file = file_with("");
        let variables = [("MANGROVE_TOKEN_FILE", file.path().as_os_str())];
        let output = run_test("from_env_moves_to_the_new_endpoints_of_its_access_file", &variables).await;
        return assert!(output.contains("1 passed"), "{output}");
    };
    let token = AccessToken::random("web").encode();
    let key = key("k");
    fs::write(&path, access_file(&unused_address().to_string(), "", &token)).unwrap();
    let [writer, watcher, patient] = [(); 3].map(|()| Client::from_env().unwrap());
    let fixed = writer.with_endpoints([unused_address().to_string()]).unwrap();
    let clone = writer.clone();

    fs::write(&path, "half a file").unwrap();
    assert!(matches!(patient.put(&key, "lost").await, Err(Error::Unreachable { sent: false, .. })));

    let node = start_node().await;
    fs::write(&path, access_file(&node.address.to_string(), "", &token)).unwrap();
    writer.put(&key, "moved").await.unwrap();
    assert!(watcher.watch(b"", Default::default()).await.is_ok());
    // A read is retried until the file may be read again.
    patient.get(&key).await.unwrap();
    fs::remove_file(&path).unwrap();
    clone.get(&key).await.unwrap();
    assert!(fixed.put(&key, "lost").await.is_err());
}

#[tokio::test]
async fn write_with_an_unknown_outcome_is_not_repeated_at_new_endpoints() {
    let Some(path) = std::env::var_os(CHILD_VARIABLE).and(std::env::var_os("MANGROVE_TOKEN_FILE")) else {
        let file = file_with("");
        let variables = [("MANGROVE_TOKEN_FILE", file.path().as_os_str())];
        let output =
            run_test("write_with_an_unknown_outcome_is_not_repeated_at_new_endpoints", &variables).await;
        return assert!(output.contains("1 passed"), "{output}");
    };
    let token = AccessToken::random("web").encode();
    let key = key("k");
    let old = ManualServer::start().await;
    fs::write(&path, access_file(&old.address(), "", &token)).unwrap();
    let client = Client::from_env().unwrap();
    fs::write(&path, access_file(&start_node().await.address.to_string(), "", &token)).unwrap();

    let (result, ()) = join!(client.put(&key, "once"), async { drop(old.accept().await) });
    assert!(matches!(result, Err(Error::Unreachable { sent: true, .. })), "{result:?}");
    assert_eq!(client.count(&KeyRange::default()).await.unwrap(), 0);
}

#[cfg(unix)]
#[test]
fn hung_file_fails_requests_in_time_and_blocks_only_one_thread() {
    use std::time::Duration;

    use tokio::time::timeout;

    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(2).enable_all().build().unwrap();
    let scenario = async {
        let log = Log::capture();
        let server = ManualServer::start().await;
        let file = file_with("old");
        let client = Client::new([server.address()]).unwrap().with_token_file(&file).unwrap();
        // Opening a named pipe blocks until it has a writer.
        fs::remove_file(&file).unwrap();
        assert!(Command::new("mkfifo").arg(file.path()).status().unwrap().success());
        let key = key("k");
        for _ in 0..2 {
            let result = join!(client.put(&key, ""), received_token(&server, 401)).0;
            assert!(matches!(&result, Err(Error::Problem(problem)) if problem.status == 401), "{result:?}");
        }
        assert_eq!(log.count("reading the token file has failed"), 1);

        let path = file.path().to_owned();
        tokio::task::spawn_blocking(move || fs::write(path, "rotated")).await.unwrap().unwrap();
        crate::support::manual::wait_until(|| log.count("has read a new token") == 1).await;
        assert_eq!(join!(client.put(&key, ""), received_token(&server, 200)).1, "rotated");
    };
    let result = runtime.block_on(async { timeout(Duration::from_secs(20), scenario).await });
    runtime.shutdown_background();
    result.unwrap();
}

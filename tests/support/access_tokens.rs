//! Helpers for clusters that require access tokens.

use std::path::{Path, PathBuf};

use super::cluster::Cluster;
use super::http::Api;
use super::node::{FAST_REPAIR, Node};
use super::process::{CommandOutput, mangrove, run};
use super::timing::WAIT_TIMEOUT;

/// Starts a cluster that requires access tokens. Returns the cluster and the path of its secret file.
#[track_caller]
pub fn start_with_access_tokens(count: usize) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(count, FAST_REPAIR);
    let secret_file = cluster.temp_dir().join("secret");
    run(mangrove().args(["secret", "new"]).arg(&secret_file), WAIT_TIMEOUT).expect_code(0);
    for node in &mut cluster.nodes {
        let secret = secret_file.display().to_string();
        node.flags.extend(["--require-token".to_owned(), "--secret-file".to_owned(), secret]);
        node.start();
    }
    // `/readyz` needs no access token.
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    (cluster, secret_file)
}

/// Runs a command against a node with the given access token.
pub fn run_cli_with_token(access_token: &str, api: Api, arguments: &[&str]) -> CommandOutput {
    let endpoint = format!("http://{}", api.address);
    run(
        mangrove().args(arguments).args(["--endpoint", &endpoint]).env("MANGROVE_TOKEN", access_token),
        WAIT_TIMEOUT,
    )
}

/// Returns the operator's access token, which is derived from the cluster secret.
#[track_caller]
pub fn operator_token(secret_file: &Path) -> String {
    run(mangrove().args(["token", "operator"]).arg(secret_file), WAIT_TIMEOUT)
        .expect_code(0)
        .stdout_text()
        .trim()
        .to_owned()
}

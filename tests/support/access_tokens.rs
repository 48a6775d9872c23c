//! Clusters that ask clients for access tokens.

use std::path::{Path, PathBuf};

use super::cluster::Cluster;
use super::http::Api;
use super::node::{FAST_REPAIR, Node};
use super::process::{CommandOutput, mangrove, run};
use super::wait::WAIT_TIMEOUT;

/// A cluster that asks for tokens, and the file with its secret.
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
    // /readyz is for everybody.
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    (cluster, secret_file)
}

/// Runs a command that shows this token.
pub fn run_cli_with_token(access_token: &str, api: Api, arguments: &[&str]) -> CommandOutput {
    let endpoint = format!("http://{}", api.address);
    run(
        mangrove().args(arguments).args(["--endpoint", &endpoint]).env("MANGROVE_TOKEN", access_token),
        WAIT_TIMEOUT,
    )
}

/// The token that follows from a cluster's secret.
#[track_caller]
pub fn operator_token(secret_file: &Path) -> String {
    run(mangrove().args(["token", "operator"]).arg(secret_file), WAIT_TIMEOUT)
        .expect_code(0)
        .stdout_text()
        .trim()
        .to_owned()
}

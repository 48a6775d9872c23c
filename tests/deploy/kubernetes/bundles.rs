//! Runs the example `deploy/bundles/sidecar.yaml`.

use super::release::Release;
use crate::deploy::chart::chart_dir;
use crate::support::{CommandOutput, WAIT_TIMEOUT, parse_json, wait_until};

const EXAMPLE: &str = include_str!("../../../deploy/bundles/sidecar.yaml");
const EXAMPLE_IMAGE: &str = "mangrove-nginx:local";
const POD_COUNT: usize = 3;

fn run_bundle(release: &Release, arguments: &[&str]) -> CommandOutput {
    release.mangrove("client", &[&["bundle"], arguments, &["--endpoint=http://mangrove:7710"]].concat())
}

/// Publishes the example's configuration in stages, with this text in `version.conf`.
fn publish(release: &Release, text: &str) -> CommandOutput {
    release.kubectl(&["exec", "client", "--", "sh", "-c", r#"echo "$0" >/tmp/conf/version.conf"#, text]);
    run_bundle(release, &["publish", "web", "/tmp/conf", "--stages=1", "--bake=1s"])
}

#[track_caller]
fn wait_serving(release: &Release, version: &str) {
    wait_until(format!("all pods are current, and serve version {version}"), 2 * WAIT_TIMEOUT, || {
        let status = parse_json(&run_bundle(release, &["status", "web", "--json"]).expect_code(0));
        let pods = release.kubectl(&["get", "pods", "--selector=app=web", "--output=name"]);
        let url = "http://127.0.0.1:8080/version";
        let request =
            |pod| release.try_kubectl(&["exec", pod, "--container=nginx", "--", "curl", "-fsS", url]);
        let served: Vec<String> = pods.lines().map(|pod| request(pod).stdout_text()).collect();
        let is_done = status["counts"]["current"] == POD_COUNT && served == [version; POD_COUNT];
        if is_done { Ok(()) } else { Err(format!("{served:?} {status}")) }
    });
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn sidecar_example_serves_and_reverts_revisions() {
    let release = Release::prepare("bundles");
    release.install(&[]);
    release.wait_identical(3);
    let source = chart_dir().join("../../bundles/nginx").canonicalize().unwrap();
    release.kubectl(&["cp", source.to_str().unwrap(), "client:/tmp/conf"]);
    // A new Service routes to its pods a moment after they have become ready.
    wait_until("the first revision is published", WAIT_TIMEOUT, || {
        let output = run_bundle(&release, &["publish", "web", "/tmp/conf"]);
        if output.code() == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    let image = std::env::var("TEST_NGINX_IMAGE").unwrap_or_else(|_| EXAMPLE_IMAGE.to_owned());
    release.apply(&EXAMPLE.replace(EXAMPLE_IMAGE, &image));
    release.wait_for_rollout("deployment/web");
    wait_serving(&release, "1");

    publish(&release, "return 200 2;").expect_code(0);
    wait_serving(&release, "2");
    for (text, cause) in [("nonsense;", "unknown directive"), ("return 500;", "the health check failed")] {
        let errors = publish(&release, text).expect_code(1).stderr;
        assert!(errors.contains(cause) && errors.contains("the revert: 1 of 1 confirmed"), "{errors}");
        wait_serving(&release, "2");
    }

    // The agents of the old pods must report their stop, or they would still count as current.
    release.kubectl(&["rollout", "restart", "deployment/web"]);
    release.wait_for_rollout("deployment/web");
    wait_serving(&release, "2");
}

//! Tests a release with an existing secret, access tokens and TLS, from installation to restoring an export.

use serde_json::{Value, json};
use test_support::authority::TestAuthority;

use super::followers::wait_follower_count;
use super::release::Release;
use crate::support::{WAIT_TIMEOUT, mangrove, run};

const VALUES: &str = "clusterSecret.existingSecret=own,auth.enabled=true,tls.enabled=true,tls.existingSecret=tls,\
                      exports.enabled=true,exports.existingClaim=exports,exports.suspend=true";

fn create_secret(release: &Release, name: &str, data: &Value) {
    release.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}),
    );
}

fn create_prerequisites(release: &Release) {
    let secret = run(mangrove().args(["secret", "new"]), WAIT_TIMEOUT).expect_code(0).stdout_text();
    create_secret(release, "own", &json!({"secret": secret}));
    let authority = TestAuthority::new();
    let domain = format!("{}.svc.cluster.local", release.namespace);
    let issued = authority.issue_with(&format!("mangrove.{domain}"), |params| {
        let pod_names = format!("*.mangrove-headless.{domain}");
        params.subject_alt_names.push(rcgen::SanType::DnsName(pod_names.try_into().unwrap()));
    });
    let text = |pem: Vec<u8>| String::from_utf8(pem).unwrap();
    let files = json!({"tls.crt": text(issued.cert), "tls.key": text(issued.key), "ca.crt": text(authority.ca_pem())});
    create_secret(release, "tls", &files);
    release.apply(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "exports"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    }));
}

/// Runs the export Job once, with other arguments if they are given, and returns its log.
#[track_caller]
fn run_export_job(release: &Release, name: &str, arguments: Option<Value>) -> String {
    let job = release.kubectl(&[
        "create",
        "job",
        name,
        "--from=cronjob/mangrove-export",
        "--dry-run=client",
        "-ojson",
    ]);
    let mut job: Value = serde_json::from_str(&job).unwrap();
    if let Some(arguments) = arguments {
        job["spec"]["template"]["spec"]["containers"][0]["args"] = arguments;
    }
    release.apply(&job);
    release.kubectl(&["wait", "--for=condition=Complete", "job", name, "--timeout=2m"]);
    release.kubectl(&["logs", &format!("job/{name}")])
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn secured_release_scales_feeds_followers_and_restores_an_export() {
    let release = Release::prepare("secured");
    create_prerequisites(&release);
    release.install(&[VALUES]);
    release.wait_identical(3);
    release.helm(&["test", "mangrove"]).expect_code(0);
    release.mangrove("mangrove-0", &["put", "k", "precious", "--w", "all"]).expect_code(0);
    let without_token =
        ["exec", "mangrove-0", "--", "env", "--unset=MANGROVE_TOKEN_FILE", "mangrove", "get", "k"];
    assert!(release.try_kubectl(&without_token).expect_code(1).stderr.contains("token"));
    let refusal = release.try_upgrade(&["clusterSecret.existingSecret="]).expect_code(1).stderr;
    assert!(refusal.contains("a new secret would split the running cluster"), "{refusal}");

    let token = release.mangrove("mangrove-0", &["token", "new", "followers", "--relay"]).expect_code(0);
    create_secret(&release, "followers", &json!({"token": token.stdout_text()}));
    release.upgrade(&["followers.deployment.enabled=true,followers.existingTokenSecret=followers"]);
    // A follower can connect before Kubernetes reports that its container runs, and `kubectl logs` fails until then.
    release.wait_for_rollout("deployment/mangrove-follower");
    wait_follower_count(&release, 2);
    let log = release.kubectl(&["logs", "--selector=app.kubernetes.io/component=follower", "--tail=-1"]);
    assert!(log.contains("the initial sync is complete"), "{log}");
    assert!(!log.contains("is not valid for"), "a relay's certificate need not cover its address: {log}");

    release.upgrade(&["replicaCount=1"]);
    release.wait_identical(1);
    let log = run_export_job(&release, "backup", None);
    let file = log.split_whitespace().last().unwrap();

    // The cluster loses all of its volumes. A single member then founds a new one.
    release.helm(&["uninstall", "mangrove", "--wait"]).expect_code(0);
    release.delete(&["pvc", "--selector=app.kubernetes.io/instance=mangrove"]);
    release.install(&[VALUES, "replicaCount=1"]);
    release.assert_key_is_absent("mangrove-0", "k");
    run_export_job(&release, "restore", Some(json!(["import", file])));
    assert_eq!(release.mangrove("mangrove-0", &["get", "k"]).stdout_text(), "precious");

    release.upgrade(&["replicaCount=3"]);
    release.wait_identical(3);
    release.assert_members_have(3, &["k".to_owned()]);
}

//! Tests the Helm chart on the cluster that `KUBECONFIG` selects. Each test uses a namespace of its own.
//!
//! The tests need `helm`, `kubectl` and a default storage class. The cluster must be able to run the image in
//! `TEST_IMAGE`, which is `mangrove:local` by default. If `TEST_OLD_IMAGE` is set, an upgrade from that image is
//! tested too. `TEST_NGINX_IMAGE` is the image of `deploy/bundles/Dockerfile`, by default `mangrove-nginx:local`.
//! `.ci/run kubernetes` builds these images and runs the tests.

mod bundles;
mod followers;
mod load;
mod release;
mod secured;

use crate::deploy::chart::chart_dir;
use crate::support::{WAIT_TIMEOUT, wait_until};
use load::{Load, WRITERS};
use release::{Release, current_image, image_values};

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn rolling_upgrade_and_restart_fail_no_request() {
    let release = Release::prepare("roll");
    let old_image = std::env::var("TEST_OLD_IMAGE").ok();
    release.install(&[&image_values(&old_image.clone().unwrap_or_else(current_image))]);
    let ids = release.wait_identical(3);
    let secret = || release.kubectl(&["get", "secret", "mangrove", "--output=jsonpath={.data.secret}"]);
    let first_secret = secret();

    if old_image.is_none() {
        println!("SKIPPED: TEST_OLD_IMAGE is not set, so the upgrade does not change the image");
    }
    let load = Load::start(&release, "mangrove", "upgrade", WRITERS);
    release.upgrade(&[&image_values(&current_image())]);
    let mut keys = load.finish_without_failures().keys;

    let (load, pods) = (Load::start(&release, "mangrove", "restart", WRITERS), release.member_pods());
    release.kubectl(&["rollout", "restart", "statefulset/mangrove"]);
    release.wait_for_rollout("statefulset/mangrove");
    keys.extend(load.finish_without_failures().keys);

    assert!(release.member_pods().iter().all(|pod| !pods.contains(pod)), "not every pod has restarted");
    assert_eq!(release.wait_identical(3), ids, "a restart must not make a member leave");
    assert!(secret() == first_secret, "the upgrade has changed the secret");
    release.assert_members_have(3, &keys);
    release.helm(&["test", "mangrove"]).expect_code(0);
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn scaling_with_helm_fails_no_request() {
    let release = Release::prepare("scale");
    release.install(&["settings.redis=0.0.0.0:7712"]);
    let (ids, pods) = (release.wait_identical(3), release.member_pods());
    release.mangrove("mangrove-0", &["put", "deleted", "v"]).expect_code(0);
    // With this setting, Redis database 0 is the whole store, and an upgrade must not change that by accident.
    release.wait_redis_reply("mangrove", "GET deleted", "$1\r\nv");
    let refusal = release.try_upgrade(&["settings.redis=null,redis.enabled=true"]).expect_code(1).stderr;
    assert!(refusal.contains("would change the prefix of Redis database 0"), "{refusal}");
    let load = Load::start(&release, "mangrove", "scale", WRITERS);

    release.upgrade(&["replicaCount=5"]);
    release.wait_identical(5);
    release.upgrade(&["replicaCount=3"]);
    assert_eq!(release.wait_identical(3), ids);
    release.wait_pod_count("member", 3);
    release.mangrove("mangrove-0", &["delete", "deleted", "--w", "all"]).expect_code(0);

    // One member returns to its old volume, which still has the deleted key, and one gets a new volume.
    release.delete(&["pvc/data-mangrove-4"]);
    release.upgrade(&["replicaCount=5"]);
    release.wait_identical(5);
    assert!(release.member_pods().iter().all(|pod| pod.ends_with(" 0")), "a container has restarted");
    release.assert_key_is_absent("mangrove-3", "deleted");
    release.assert_members_have(5, &load.outcomes().keys);

    release.helm(&["rollback", "mangrove", "1"]).expect_code(0);
    assert_eq!(release.wait_identical(3), ids);
    release.wait_pod_count("member", 3);
    release.assert_members_have(3, &load.finish_without_failures().keys);
    assert_eq!(release.member_pods(), pods, "scaling must not restart the other members");
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn members_recover_by_themselves_without_losing_a_write() {
    let release = Release::prepare("faults");
    release.install(&[]);
    let mut ids = release.wait_identical(3);
    let faults: [(&str, &[&str]); 3] = [
        ("killed", &["pod/mangrove-1", "--grace-period=0", "--force"]),
        ("volume", &["pvc/data-mangrove-0", "pod/mangrove-0"]),
        ("all", &["pods", "--selector=app.kubernetes.io/component=member"]),
    ];
    let mut keys = Vec::new();
    for (name, arguments) in faults {
        let (load, started_at) =
            (Load::start(&release, "mangrove", name, WRITERS), std::time::Instant::now());
        release.delete(arguments);
        release.kubectl(&["wait", "--for=create", "pod/mangrove-1"]);
        let new_ids = release.wait_identical(3);
        let elapsed = started_at.elapsed();
        println!("{name}: identical {elapsed:.0?} after the start of the deletion");
        assert!(elapsed < WAIT_TIMEOUT, "the members must be identical within a minute");
        assert_eq!(new_ids != ids, name == "volume", "only a member without its volume gets a new ID");
        ids = new_ids;
        keys.extend(load.finish().keys);
        release.assert_members_have(3, &keys);
        release.wait_for_rollout("statefulset/mangrove");
    }

    release.helm(&["uninstall", "mangrove"]).expect_code(0);
    release.wait_pod_count("member", 0);
    release.install(&[]);
    assert_eq!(release.wait_identical(3), ids, "a new installation must find the old volumes");
    release.assert_members_have(3, &keys);
    assert_long_release_name_finds_only_its_own_volumes(&release);
}

fn assert_long_release_name_finds_only_its_own_volumes(release: &Release) {
    let (stem, chart) = ("a".repeat(45), chart_dir().display().to_string());
    let (owner, other) = (format!("{stem}-eu"), format!("{stem}-us"));
    release.apply(&serde_json::json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": format!("data-{stem}-0"), "labels": {"app.kubernetes.io/instance": owner}},
        "spec": {
            "storageClassName": "none", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}
        }
    }));
    let render = |name: &str| release.helm(&["template", name, &chart, "--dry-run=server"]);
    render(&owner).expect_code(0);
    let refusal = render(&other).expect_code(1).stderr;
    assert!(refusal.contains(&format!("of the release {owner}")), "{refusal}");
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn members_removed_by_kubectl_scale_are_reported_and_evicted() {
    let release = Release::prepare("evict");
    release.install(&["replicaCount=5", "settings.evict_after=30s"]);
    release.wait_identical(5);
    release.mangrove("mangrove-4", &["put", "k", "v", "--w", "all"]).expect_code(0);

    release.kubectl(&["scale", "statefulset/mangrove", "--replicas=3"]);
    wait_until("the status shows the missing members", WAIT_TIMEOUT, || {
        let text = release.mangrove("mangrove-0", &["status"]).stdout_text();
        if text.contains("are down") { Ok(()) } else { Err(text) }
    });
    // The two evictions may conflict, in which case one is repeated after 30 s.
    wait_until("both members are evicted", 3 * WAIT_TIMEOUT, || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        let members = release.query("members")?;
        if members["removed"].as_array().unwrap().len() == 2 { Ok(()) } else { Err(members.to_string()) }
    });
    release.mangrove("mangrove-0", &["delete", "k", "--w", "all"]).expect_code(0);

    release.kubectl(&["scale", "statefulset/mangrove", "--replicas=5"]);
    release.wait_identical(5);
    release.assert_key_is_absent("mangrove-4", "k");
}

#[test]
#[ignore = "needs Kubernetes; .ci/run kubernetes runs it"]
fn scale_down_removes_no_pod_while_a_member_is_down() {
    let release = Release::prepare("refuse");
    release.install(&[]);
    let ids = release.wait_identical(3);
    // The rollout stops at the last member, which cannot start with this setting.
    release.try_upgrade(&["settings.engine=none"]).expect_code(0);
    wait_until("the last member is down", WAIT_TIMEOUT, || {
        let text = release.mangrove("mangrove-0", &["status"]).stdout_text();
        if text.contains("mangrove-2 is down") { Ok(()) } else { Err(text) }
    });

    release.try_upgrade(&["replicaCount=1"]).expect_code(1);
    let log = release.kubectl(&["logs", "job/mangrove-scale-down"]);
    assert!(log.contains("mangrove-2 cannot hand over its data"), "{log}");
    assert_eq!(release.member_pods().len(), 3);

    // A rollback must not undo the first step of replacing the secret.
    let read_secret = || {
        release.kubectl(&["get", "secret", "mangrove", "--output=go-template={{base64decode .data.secret}}"])
    };
    let secrets = read_secret() + "\n" + &release.mangrove("client", &["secret", "new"]).stdout_text();
    let patch = serde_json::json!({"stringData": {"secret": secrets}}).to_string();
    release.kubectl(&["patch", "secret", "mangrove", "--patch", &patch]);
    release.helm(&["rollback", "mangrove", "1"]).expect_code(0);
    assert!(read_secret() == secrets, "the rollback has changed the secret");
    // Kubernetes may or may not be replacing the broken pod already.
    release.delete(&["pod/mangrove-2", "--ignore-not-found"]);
    assert_eq!(release.wait_identical(3), ids);
}

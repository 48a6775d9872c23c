//! Tests of the Helm chart that need no cluster. All but one need `helm`, and `.ci/run chart` runs those.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use serde_json::{Value, json};
use transport::secret::Secrets;

use crate::operations::metrics::yaml;
use crate::support::{CommandOutput, WAIT_TIMEOUT, mangrove, run};

pub fn chart_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/helm/mangrove")
}

fn helm_template(arguments: &[&str]) -> CommandOutput {
    run(Command::new("helm").args(["template", "mangrove"]).arg(chart_dir()).args(arguments), WAIT_TIMEOUT)
}

/// The values that enable every kind of pod and Service.
const ALL_WORKLOADS: &str = "followers.deployment.enabled=true,followers.daemonSet.enabled=true,\
                             exports.enabled=true,exports.existingClaim=exports";

/// Rendered resources, in which every scalar is a string.
struct Manifest(Vec<Value>);

impl Manifest {
    /// Renders all workloads. `values` has the syntax of `--set`.
    #[track_caller]
    fn render(values: &str) -> Self {
        let text = helm_template(&["--set", ALL_WORKLOADS, "--set", values]).expect_code(0).stdout_text();
        Self(text.split("\n---\n").map(yaml::parse).collect())
    }

    fn all(&self, kind: &str) -> Vec<&Value> {
        self.0.iter().filter(|resource| resource["kind"] == kind).collect()
    }

    /// Returns the pod or the pod template of each workload.
    fn pods(&self) -> Vec<&Value> {
        let templates = self.0.iter().filter_map(|resource| {
            resource.pointer("/spec/template").or(resource.pointer("/spec/jobTemplate/spec/template"))
        });
        let pods: Vec<&Value> = templates.chain(self.all("Pod")).collect();
        assert_eq!(pods.len(), 6);
        pods
    }
}

/// A chart cannot read files outside its directory, and Helm prints a notice about a symbolic link at every use.
#[test]
fn chart_has_a_copy_of_the_alerts() {
    let read = |path: &str| fs::read_to_string(chart_dir().join(path)).unwrap();
    assert!(
        read("files/alerts.yaml") == read("../../prometheus/alerts.yaml"),
        "run: cp deploy/prometheus/alerts.yaml deploy/helm/mangrove/files/"
    );
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn generated_secrets_are_valid_and_differ() {
    let generate = |_| {
        let manifest = helm_template(&["--show-only", "templates/secret.yaml"]).expect_code(0).stdout_text();
        let encoded = manifest.rsplit('"').nth(1).unwrap();
        let secret =
            String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).unwrap()).unwrap();
        assert_eq!(Secrets::parse(&secret).expect(&secret).primary().encode(), secret);
        secret
    };
    assert_eq!((0..10).map(generate).collect::<BTreeSet<_>>().len(), 10);
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn values_that_cannot_work_are_refused_by_name() {
    for (values, expected) in [
        ("replicaCount=0", "replicaCount is 0, but a cluster needs at least one member."),
        ("replicaCount=three", "replicaCount"),
        ("replicas=5", "replicas"),
        ("tls.enabled=true", "set tls.existingSecret"),
        ("tls.existingSecret=tls", "tls.enabled is false"),
        ("auth.enabled=true,followers.deployment.enabled=true", "followers.existingTokenSecret is required"),
        ("auth.enabled=true,followers.daemonSet.enabled=true", "followers.existingTokenSecret is required"),
        ("followers.daemonSet.enabled=true,settings.followers_max=0", "settings.followers_max must be"),
        (
            "auth.enabled=true,metrics.serviceMonitor.enabled=true",
            "serviceMonitor.existingTokenSecret is required",
        ),
        ("exports.enabled=true", "set exports.existingClaim"),
        ("settings.join=n1", "settings.join cannot be set"),
        ("followers.settings.secret=x", "followers.settings.secret cannot be set"),
        ("settings.memory=true", "move it to followers.settings"),
        ("zoneFromNode=true,settings.zone=a", "conflicts with settings.zone"),
        ("zoneFromNode=true,followers.settings.zone=a", "conflicts with followers.settings.zone"),
        ("zoneFromNode=true,extraEnv[0].name=MANGROVE_ZONE", "conflicts with MANGROVE_ZONE"),
        ("settings.evictAfter=1h", "evictAfter"),
        ("settings.drain_time=20s", "drain_time"),
        ("image.repository=mangrove:local", "move that to image.tag"),
        ("image.tag=sha256:abcd", "A digest belongs in image.digest"),
        ("image.tag=1.0+build", "not a valid tag"),
        ("image.digest=abcd", "digest"),
        ("redis.enabled=true,redis.port=7711", "redis.port is 7711"),
        ("redis.enabled=true,service.port=7712", "redis.port is 7712"),
        ("redis.enabled=true,settings.redis=0.0.0.0:7712", "Set settings.redis_db0_prefix"),
        ("redis.enabled=true,extraEnv[0].name=MANGROVE_REDIS", "conflicts with MANGROVE_REDIS"),
        ("followers.settings.redis_db0_prefix=a/", "move it to settings"),
        ("service.port=null", "port"),
    ] {
        let message = helm_template(&["--set", values]).expect_code(1).stderr;
        assert!(message.contains(expected), "{values}: {message}");
    }
}

/// Returns the variables with literal values in a rendered template, with references replaced as Kubernetes does.
fn literal_variables(manifest: &str, pod_ip: &str) -> Vec<(String, String)> {
    let lines: Vec<&str> = manifest.lines().map(str::trim).collect();
    let variable = |pair: &[&str]| {
        let value = pair[1].strip_prefix("value: ")?.trim_matches('"');
        let value = value.replace("$(MANGROVE_NAME)", "mangrove-0").replace("$(POD_IP)", pod_ip);
        Some((pair[0].strip_prefix("- name: ")?.to_owned(), value))
    };
    lines.windows(2).filter_map(variable).collect()
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn nodes_accept_the_rendered_settings() {
    // Helm reads the size as a float and `off` as a boolean.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("values.yaml");
    fs::write(&file, "settings: {value_bytes_max: 2097152, evict_after: off, zone: a}").unwrap();
    let secured =
        "auth.enabled=true,tls.enabled=true,tls.existingSecret=tls,followers.existingTokenSecret=token";
    for (values, pod_ip) in [("ipv6=false", "10.0.0.1"), ("ipv6=true", "fd00::1"), (secured, "10.0.0.1")] {
        let follow_flag =
            if values == secured { "--follow=https://n1:7710" } else { "--follow=http://n1:7710" };
        for (template, seed_flag) in [("statefulset", "--join=n1"), ("followers", follow_flag)] {
            let template = format!("--show-only=templates/{template}.yaml");
            let arguments = [
                &template,
                "--values",
                file.to_str().unwrap(),
                "--set=followers.daemonSet.enabled=true,redis.enabled=true",
                "--set",
                values,
            ];
            let manifest = helm_template(&arguments).expect_code(0).stdout_text();
            let mut command = mangrove();
            command.args(["serve", "--print-config", seed_flag]).envs(literal_variables(&manifest, pod_ip));
            let output = run(&mut command, WAIT_TIMEOUT).expect_code(0);
            assert_eq!(output.stderr, "", "{values}");
            for variable in ["MANGROVE_VALUE_BYTES_MAX", "MANGROVE_REDIS_DB0_PREFIX", "MANGROVE_ZONE"] {
                assert!(output.stdout_text().contains(variable), "{}", output.stdout_text());
            }
        }
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn service_monitor_comes_with_every_alert() {
    let arguments = ["--set=metrics.serviceMonitor.enabled=true", "--show-only=templates/monitoring.yaml"];
    let manifest = helm_template(&arguments).expect_code(0).stdout_text();
    let alerts = |text: &str| -> Vec<String> {
        text.lines().filter_map(|line| Some(line.split_once("alert: ")?.1.to_owned())).collect()
    };
    assert_eq!(
        alerts(&manifest),
        alerts(&fs::read_to_string(chart_dir().join("files/alerts.yaml")).unwrap())
    );
    // The alerts select their jobs by this prefix.
    assert!(manifest.contains(r#"{targetLabel: job, replacement: "mangrove/"#), "{manifest}");
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn every_pod_gets_the_labels_and_annotations() {
    let manifest = Manifest::render("podLabels.team=shop,podAnnotations.mesh=disabled");
    for pod in manifest.pods() {
        assert_eq!(pod["metadata"]["labels"]["team"], "shop", "{pod}");
        assert_eq!(pod["metadata"]["annotations"]["mesh"], "disabled", "{pod}");
    }
    assert_eq!(
        manifest.all("Pod")[0]["metadata"]["annotations"],
        json!({"mesh": "disabled", "helm.sh/hook": "test", "helm.sh/hook-delete-policy": "before-hook-creation"})
    );
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn incomplete_export_is_not_retried() {
    let manifest = Manifest::render("exports.keep=2");
    let job = &manifest.all("CronJob")[0]["spec"]["jobTemplate"]["spec"];
    let (rule, pod) = (&job["podFailurePolicy"]["rules"][0], &job["template"]["spec"]);
    assert!(rule["action"] == "FailJob" && rule["onExitCodes"]["values"][0] == "3", "{rule}");
    // Kubernetes rejects the policy otherwise.
    assert_eq!(rule["onExitCodes"]["containerName"], pod["containers"][0]["name"]);
    assert_eq!(pod["restartPolicy"], "Never");
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn only_helm_creates_the_generated_secret() {
    assert_eq!(
        Manifest::render("").all("Secret")[0]["metadata"]["annotations"],
        json!({"helm.sh/hook": "pre-install,pre-upgrade", "argocd.argoproj.io/hook": "Skip"})
    );
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn pods_leave_their_ids_to_openshift() {
    for (values, id) in [("", json!("7710")), ("openshift=true", Value::Null)] {
        for pod in Manifest::render(values).pods() {
            let context = &pod["spec"]["securityContext"];
            assert_eq!(["runAsUser", "runAsGroup", "fsGroup"].map(|field| &context[field]), [&id; 3]);
            assert_eq!(context["runAsNonRoot"], "true");
        }
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn image_is_selected_by_tag_or_digest() {
    let digest = format!("sha256:{}", "a".repeat(64));
    for (values, image) in [
        (format!("image.digest={digest}"), format!("mangrove@{digest}")),
        (format!("image.tag=1.0@{digest}"), format!("mangrove:1.0@{digest}")),
        ("image.tag=20261231".to_owned(), "mangrove:20261231".to_owned()),
    ] {
        for pod in Manifest::render(&values).pods() {
            assert_eq!(pod["spec"]["containers"][0]["image"], image);
        }
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn invalid_names_are_refused_until_they_are_overridden() {
    let parent = tempfile::tempdir().unwrap();
    let charts = parent.path().join("charts");
    fs::create_dir(&charts).unwrap();
    std::os::unix::fs::symlink(chart_dir(), charts.join("mangrove")).unwrap();
    for (release, alias) in
        [("shop.eu", "store"), ("7shop", "store"), ("shop", "sessionStore"), ("shop", "a_b")]
    {
        let dependency = json!({"name": "mangrove", "version": "*", "alias": alias});
        let chart =
            json!({"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [dependency]});
        fs::write(parent.path().join("Chart.yaml"), chart.to_string()).unwrap();
        let mut helm = Command::new("helm");
        helm.args(["template", "--kube-version=1.30.0", release]).arg(parent.path());
        let message = run(&mut helm, WAIT_TIMEOUT).expect_code(1).stderr;
        assert!(message.contains("set fullnameOverride"), "{message}");
        run(helm.arg(format!("--set={alias}.fullnameOverride=store")), WAIT_TIMEOUT).expect_code(0);
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn every_service_gets_the_app_protocol() {
    for (values, expected) in [("", Value::Null), ("service.appProtocol=tcp", json!("tcp"))] {
        let manifest = Manifest::render(values);
        let protocols =
            manifest.all("Service").into_iter().map(|service| &service["spec"]["ports"][0]["appProtocol"]);
        assert_eq!(protocols.collect::<Vec<_>>(), [&expected; 4]);
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn followers_are_scraped_in_a_job_of_their_own() {
    let values = "metrics.serviceMonitor.enabled=true,tls.enabled=true,tls.existingSecret=members";
    // Each line has the selected Service, the job, the expected name in the certificate and the CA's Secret.
    let scrapes = |extra_values: &str| -> Vec<String> {
        let manifest = Manifest::render(&format!("{values},{extra_values}"));
        let mut lines = Vec::new();
        for monitor in manifest.all("ServiceMonitor") {
            let selector = monitor["spec"]["selector"]["matchLabels"].as_object().unwrap();
            let endpoint = &monitor["spec"]["endpoints"][0];
            let text = |path: &str| endpoint.pointer(path).unwrap().as_str().unwrap();
            for service in manifest.all("Service") {
                if selector.iter().all(|(label, value)| service["metadata"]["labels"][label] == *value) {
                    assert_eq!(service["spec"]["ports"][0]["name"], endpoint["port"]);
                    let name = service["metadata"]["name"].as_str().unwrap();
                    let job = text("/relabelings/0/replacement").split_once('/').unwrap().0;
                    let host = text("/tlsConfig/serverName").split_once('.').unwrap().0;
                    lines.push([name, job, host, text("/tlsConfig/ca/secret/name")].join(" "));
                }
            }
        }
        lines
    };
    let members = "mangrove-headless mangrove mangrove members";
    assert_eq!(scrapes("metrics.serviceMonitor.followers=false"), [members]);
    assert_eq!(
        scrapes("metrics.serviceMonitor.followers=null"),
        [
            members,
            "mangrove-follower followers mangrove members",
            "mangrove-local followers mangrove members"
        ]
    );
    assert_eq!(
        scrapes("followers.existingTlsSecret=own"),
        [
            members,
            "mangrove-follower followers mangrove-follower own",
            "mangrove-local followers mangrove-local own"
        ]
    );
}

/// Returns a field of the item called `name` in a list of ports or variables.
fn field_of<'a>(list: &'a Value, name: &str, field: &str) -> Option<&'a str> {
    list.as_array().unwrap().iter().find(|item| item["name"] == name)?[field].as_str()
}

/// Returns the containers of the members and of both kinds of followers.
fn node_containers(manifest: &Manifest) -> [&Value; 3] {
    ["StatefulSet", "Deployment", "DaemonSet"]
        .map(|kind| &manifest.all(kind)[0]["spec"]["template"]["spec"]["containers"][0])
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn redis_port_is_reachable_wherever_it_is_served() {
    for (values, member, follower) in [
        ("", None, None),
        // `helm upgrade --reuse-values` lacks the defaults that the installed chart did not have.
        ("redis=null", None, None),
        ("redis.enabled=true,redis.port=null", Some("7712"), Some("7712")),
        ("redis.enabled=true,redis.port=6379,ipv6=true", Some("6379"), Some("6379")),
        ("redis.enabled=true,followers.settings.redis=false", Some("7712"), None),
        ("settings.redis=0.0.0.0:6379", Some("6379"), None),
        ("settings.redis=0.0.0.0:6379,followers.settings.redis=[::]:6380", Some("6379"), Some("6380")),
        ("settings.redis=127.0.0.1:7712", None, None),
        ("settings.redis=0.0.0.0:0", None, None),
        ("settings.redis=off", None, None),
    ] {
        let manifest = Manifest::render(values);
        for (container, port) in node_containers(&manifest).into_iter().zip([member, follower, follower]) {
            assert_eq!(field_of(&container["ports"], "redis", "containerPort"), port, "{values}");
            if let Some(port) = port {
                assert!(field_of(&container["env"], "MANGROVE_REDIS", "value").unwrap().ends_with(port));
            }
        }
        for spec in manifest.all("Service").into_iter().map(|service| &service["spec"]) {
            let is_member = spec["selector"]["app.kubernetes.io/component"] == "member";
            let port = if is_member { member } else { follower };
            assert_eq!(field_of(&spec["ports"], "tcp-redis", "port"), port, "{values}");
            assert_eq!(field_of(&spec["ports"], "tcp-redis", "targetPort"), port.and(Some("redis")));
        }
        let rules = manifest.all("NetworkPolicy")[0]["spec"]["ingress"][1]["ports"].as_array().unwrap();
        let admitted: BTreeSet<&str> = rules.iter().map(|rule| rule["port"].as_str().unwrap()).collect();
        assert_eq!(admitted, [Some("7710"), member, follower].into_iter().flatten().collect(), "{values}");
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn zone_is_fixed_or_comes_from_the_pod_label() {
    let fixed = |zone: &str| vec![json!({"name": "MANGROVE_ZONE", "value": zone})];
    let field = json!({"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"});
    let from_label = vec![json!({"name": "MANGROVE_ZONE", "valueFrom": {"fieldRef": field}})];
    for (values, member, follower) in [
        ("", vec![], vec![]),
        ("zoneFromNode=null", vec![], vec![]),
        ("zoneFromNode=true", from_label.clone(), from_label),
        ("settings.zone=a", fixed("a"), fixed("a")),
        ("settings.zone=a,followers.settings.zone=b", fixed("a"), fixed("b")),
        ("followers.settings.zone=b", vec![], fixed("b")),
    ] {
        let zones = node_containers(&Manifest::render(values)).map(|container| {
            let variables = container["env"].as_array().unwrap().iter();
            variables.filter(|variable| variable["name"] == "MANGROVE_ZONE").cloned().collect::<Vec<_>>()
        });
        assert_eq!(zones, [member, follower.clone(), follower], "{values}");
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn members_and_followers_agree_on_redis_database_0() {
    for (values, prefix) in [
        ("redis.enabled=true", Some("redis/0/")),
        ("redis.enabled=true,settings.redis_db0_prefix=cache/", Some("cache/")),
        ("settings.redis=0.0.0.0:7712", None),
        ("settings.redis=0.0.0.0:7712,redis.enabled=true,settings.redis_db0_prefix=", None),
    ] {
        for container in node_containers(&Manifest::render(values)) {
            assert_eq!(field_of(&container["env"], "MANGROVE_REDIS_DB0_PREFIX", "value"), prefix, "{values}");
        }
    }
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn services_that_balance_clients_get_the_session_affinity() {
    let manifest = Manifest::render("service.sessionAffinity=ClientIP");
    let mut services = manifest.all("Service");
    services.retain(|service| service["spec"]["sessionAffinity"] == "ClientIP");
    let names: Vec<&Value> = services.iter().map(|service| &service["metadata"]["name"]).collect();
    assert_eq!(names, ["mangrove-follower", "mangrove"]);
}

#[test]
#[ignore = "needs Helm; .ci/run chart runs it"]
fn nodes_without_tokens_know_the_names_of_their_services() {
    let names = |values: &str, kind: &str| {
        let manifest = Manifest::render(values);
        let env = manifest.all(kind)[0].pointer("/spec/template/spec/containers/0/env").unwrap();
        let lists =
            env.as_array().unwrap().iter().filter(|variable| variable["name"] == "MANGROVE_HTTP_NAMES");
        Vec::from_iter(lists.flat_map(|list| list["value"].as_str().unwrap().split(',').map(str::to_owned)))
    };
    let member = names("httpNames={store.example}", "StatefulSet");
    assert_eq!(member[0], "$(MANGROVE_NAME).mangrove-headless.default.svc.cluster.local");
    for name in ["mangrove", "mangrove.default", "mangrove.default.svc.cluster.local", "store.example"] {
        assert!(member.contains(&name.to_owned()), "{name}: {member:?}");
    }
    assert!(names("ipv6=false", "Deployment").contains(&"mangrove-follower.default.svc".to_owned()));
    assert!(names("ipv6=false", "DaemonSet").contains(&"mangrove-local".to_owned()));
    assert_eq!(names("extraEnv[0].name=MANGROVE_HTTP_NAMES,extraEnv[0].value=own", "StatefulSet"), ["own"]);
    assert!(names("auth.enabled=true,followers.existingTokenSecret=token", "StatefulSet").is_empty());
}

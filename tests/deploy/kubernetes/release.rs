//! A release of the chart in a temporary namespace, controlled through `helm` and `kubectl`.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::deploy::chart::chart_dir;
use crate::support::{CommandOutput, WAIT_TIMEOUT, parse_json, run, wait_until};

/// The time limit for a command, which may wait for a whole rollout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the image under test, as `REPOSITORY:TAG`.
pub fn current_image() -> String {
    std::env::var("TEST_IMAGE").unwrap_or_else(|_| "mangrove:local".to_owned())
}

/// Returns the values that select `image`.
pub fn image_values(image: &str) -> String {
    let (repository, tag) = image.rsplit_once(':').expect("the image needs a tag");
    format!("image.repository={repository},image.tag={tag}")
}

/// Dropping this value deletes the namespace, after printing its state if the test has failed.
pub struct Release {
    pub namespace: String,
    /// The directory for files that the test passes to `kubectl`.
    pub temp_dir: tempfile::TempDir,
}

impl Release {
    /// Creates a namespace that enforces the "restricted" Pod Security level, with a pod for clients.
    pub fn prepare(name: &str) -> Self {
        let namespace = format!("mangrove-test-{name}-{:04x}", rand::random::<u16>());
        let release = Self { namespace, temp_dir: tempfile::tempdir().unwrap() };
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
        release.apply(&json!({
            "apiVersion": "v1", "kind": "Namespace", "metadata": {"name": release.namespace, "labels": labels}
        }));
        release.kubectl(&["wait", "--for=create", "serviceaccount/default"]);
        release.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": {
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "client", "image": current_image(), "command": ["sleep", "infinity"],
                "securityContext": {
                    "runAsNonRoot": true, "runAsUser": 7710, "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}
                }
            }]
        }}));
        release.kubectl(&["wait", "--for=condition=Ready", "pod/client", "--timeout=2m"]);
        release
    }

    /// Installs the release `mangrove`, and waits until it is ready. Each of `values` has the syntax of `--set`.
    #[track_caller]
    pub fn install(&self, values: &[&str]) {
        // Smaller requests let several releases share a small cluster.
        let defaults =
            [&image_values(&current_image()), "resources.requests.cpu=10m,resources.requests.memory=64Mi"];
        self.helm_with_chart(&["install"], &[&defaults, values].concat()).expect_code(0);
        self.wait_for_rollout("statefulset/mangrove");
    }

    /// Changes some values, and waits until the members are ready.
    #[track_caller]
    pub fn upgrade(&self, values: &[&str]) {
        self.try_upgrade(values).expect_code(0);
        self.wait_for_rollout("statefulset/mangrove");
    }

    pub fn try_upgrade(&self, values: &[&str]) -> CommandOutput {
        self.helm_with_chart(&["upgrade", "--reuse-values"], values)
    }

    fn helm_with_chart(&self, command: &[&str], values: &[&str]) -> CommandOutput {
        let chart = chart_dir().display().to_string();
        let values = values.iter().flat_map(|value| ["--set", value]).collect::<Vec<_>>();
        self.helm(&[command, &["mangrove", &chart], &values].concat())
    }

    pub fn helm(&self, arguments: &[&str]) -> CommandOutput {
        run(Command::new("helm").args(["--namespace", &self.namespace]).args(arguments), COMMAND_TIMEOUT)
    }

    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.args(["--namespace", &self.namespace]).args(arguments);
        command
    }

    pub fn try_kubectl(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.kubectl_command(arguments), COMMAND_TIMEOUT)
    }

    /// Runs `kubectl`, asserts that it succeeds, and returns its output.
    #[track_caller]
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.try_kubectl(arguments).expect_code(0).stdout_text()
    }

    /// Creates or updates the resources in `manifest`, which prints as JSON or YAML.
    #[track_caller]
    pub fn apply(&self, manifest: &impl ToString) {
        let file = self.temp_dir.path().join("manifest");
        std::fs::write(&file, manifest.to_string()).unwrap();
        self.kubectl(&["apply", "--filename", file.to_str().unwrap()]);
    }

    /// Deletes pods or volume claims, and waits until they are gone. `kubectl delete` cannot do the waiting, because it
    /// may hang if the StatefulSet creates a replacement with the same name.
    #[track_caller]
    pub fn delete(&self, arguments: &[&str]) {
        self.kubectl(&[&["delete", "--wait=false"], arguments].concat());
        let terminating = "--output=jsonpath={.items[?(@.metadata.deletionTimestamp)].metadata.name}";
        wait_until("the deleted resources are gone", COMMAND_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(500));
            let names = self.kubectl(&["get", "pods,pvc", terminating]);
            if names.is_empty() { Ok(()) } else { Err(names) }
        });
    }

    #[track_caller]
    pub fn wait_for_rollout(&self, workload: &str) {
        self.kubectl(&["rollout", "status", workload, "--timeout=5m"]);
    }

    /// Runs a `mangrove` command in a pod.
    pub fn mangrove(&self, pod: &str, arguments: &[&str]) -> CommandOutput {
        self.try_kubectl(&[&["exec", pod, "--", "mangrove"], arguments].concat())
    }

    /// Sends a Redis command from the client pod to a Service, until the reply is `expected`. The image has no Redis
    /// client, so bash sends an inline command.
    #[track_caller]
    pub fn wait_redis_reply(&self, service: &str, command: &str, expected: &str) {
        let script = r#"exec 3<>"/dev/tcp/$0/7712" && printf '%s\r\nQUIT\r\n' "$1" >&3 && cat <&3"#;
        wait_until(format!("{service} replies to {command} with {expected:?}"), WAIT_TIMEOUT, || {
            let output = self.try_kubectl(&[
                "exec", "client", "--", "timeout", "10", "bash", "-c", script, service, command,
            ]);
            let replies = output.stdout_text();
            if replies == format!("{expected}\r\n+OK\r\n") { Ok(()) } else { Err(replies + &output.stderr) }
        });
    }

    /// Runs a `mangrove` command with `--json` in the pod of the first member.
    pub fn query(&self, command: &str) -> Result<Value, String> {
        let output = self.mangrove("mangrove-0", &[command, "--json"]);
        if output.code() == Some(0) {
            Ok(parse_json(&output))
        } else {
            Err(output.stdout_text() + &output.stderr)
        }
    }

    /// Waits for up to a minute until the cluster has exactly `count` members, all of them are alive and ready,
    /// and their data is identical. Returns their IDs in the order of their names.
    #[track_caller]
    pub fn wait_identical(&self, count: usize) -> Vec<String> {
        wait_until(format!("{count} members are identical"), WAIT_TIMEOUT, || {
            let status = self.query("status")?;
            let mut members = status["members"].as_array().unwrap().clone();
            let is_serving = |member: &Value| member["liveness"] == "alive" && member["ready"] == true;
            if members.len() != count || !members.iter().all(is_serving) {
                std::thread::sleep(Duration::from_millis(500));
                return Err(status.to_string());
            }
            self.query("verify")?;
            members.sort_by_key(|member| member["name"].to_string());
            Ok(members.iter().map(|member| member["id"].as_str().unwrap().to_owned()).collect())
        })
    }

    /// Asserts that each of the first `count` members has all of `keys`.
    #[track_caller]
    pub fn assert_members_have(&self, count: usize, keys: &[String]) {
        for pod in (0..count).map(|ordinal| format!("mangrove-{ordinal}")) {
            wait_until(format!("{pod} has every acknowledged write"), WAIT_TIMEOUT, || {
                let listing = self.mangrove(&pod, &["list"]).stdout_text();
                let stored: BTreeSet<&str> = listing.lines().collect();
                let missing: Vec<_> = keys.iter().filter(|key| !stored.contains(key.as_str())).collect();
                if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} are missing")) }
            });
        }
    }

    /// Asserts that a read from all members finds no value.
    #[track_caller]
    pub fn assert_key_is_absent(&self, pod: &str, key: &str) {
        let stderr = self.mangrove(pod, &["get", key, "--r", "all"]).expect_code(1).stderr;
        assert!(stderr.contains(&format!("{key} not found")), "{stderr}");
    }

    /// Returns a line for each member's pod, which changes if the pod is replaced or its container restarts.
    pub fn member_pods(&self) -> Vec<String> {
        let columns =
            "custom-columns=:.metadata.name,:.metadata.uid,:.status.containerStatuses[0].restartCount";
        let selector = "app.kubernetes.io/component=member";
        let table =
            self.kubectl(&["get", "pods", "--selector", selector, "--no-headers", "--output", columns]);
        table.lines().map(str::to_owned).collect()
    }

    /// Waits until the pods of a component, such as `follower`, number exactly `count`.
    #[track_caller]
    pub fn wait_pod_count(&self, component: &str, count: usize) {
        let selector = format!("app.kubernetes.io/component={component}");
        wait_until(format!("{count} {component} pods exist"), COMMAND_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(500));
            let pods = self.kubectl(&["get", "pods", "--selector", &selector, "--no-headers"]);
            if pods.lines().count() == count { Ok(()) } else { Err(pods) }
        });
    }
}

impl Drop for Release {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = [
                "logs",
                "--selector=app.kubernetes.io/name=mangrove",
                "--all-containers",
                "--prefix",
                "--tail=40",
            ];
            for arguments in [&["get", "pods,pvc"][..], &["events", "--types=Warning"], &logs] {
                eprintln!("{}", self.try_kubectl(arguments).stdout_text());
            }
        }
        self.try_kubectl(&["delete", "namespace", &self.namespace, "--wait=false"]);
    }
}

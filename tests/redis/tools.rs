//! Runs the tools of Redis operators against a member and a follower.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use super::monitoring::wait_for_keyspace;
use super::{add_follower, add_redis_ports, start_member_and_follower};
use crate::api::credentials::certificates::{REFUSED, Setup};
use crate::support::{Api, ChildGuard, Cluster, RedisClient, WAIT_TIMEOUT, run, wait_until};

fn start_with_three_keys() -> (Cluster, [SocketAddr; 2]) {
    let (cluster, addresses) = start_member_and_follower(&[]);
    RedisClient::connect(addresses[0]).expect(&[
        (&format!("SET large {}", "v".repeat(500)), "OK"),
        ("SADD set a b", "2"),
        ("SET redis/1/a 1 EX 600", "OK"),
    ]);
    for address in addresses {
        wait_for_keyspace(
            &mut RedisClient::connect(address),
            &["db0:keys=2,expires=0", "db1:keys=1,expires=1"],
        );
    }
    (cluster, addresses)
}

#[test]
#[ignore = "needs redis-cli and valkey-cli: .ci/run redis"]
fn cli_reports_statistics_and_large_keys() {
    let (cluster, addresses) = start_with_three_keys();
    for port in addresses.map(|address| address.port().to_string()) {
        for program in ["redis-cli", "valkey-cli"] {
            for (mode, expected) in [("--bigkeys", "has 500 bytes"), ("--memkeys", "has 505 bytes")] {
                let text = run(Command::new(program).args(["-p", &port, mode]), WAIT_TIMEOUT)
                    .expect_code(0)
                    .stdout_text();
                assert!(text.contains(expected), "{program} {mode}: {text}");
            }
            // The short interval soon fills the program's output buffer.
            let (path, mut command) = (cluster.temp_dir().join("stat"), Command::new(program));
            command.args(["-p", &port, "--stat", "-i", "0.01"]).stdout(File::create(&path).unwrap());
            let _monitor = ChildGuard(command.spawn().unwrap());
            let line = wait_until("--stat prints its second row", WAIT_TIMEOUT, || {
                let text = fs::read_to_string(&path).unwrap();
                text.lines().nth(3).map(str::to_owned).ok_or(text)
            });
            let columns: Vec<&str> = line.split_whitespace().collect();
            assert!(
                matches!(columns[..], ["3", memory, _, "0", _, "(+1)", _] if memory.ends_with('M'))
                    && !line.contains('-'),
                "{line}"
            );
        }
    }
}

#[test]
#[ignore = "needs prometheus-redis-exporter: .ci/run redis"]
fn prometheus_exporter_reports_keys_memory_and_commands() {
    let (mut cluster, addresses) = start_with_three_keys();
    for node in addresses {
        let (address, mut command) =
            (cluster.ports.next_address(), Command::new("prometheus-redis-exporter"));
        command.args([format!("--redis.addr={node}"), format!("--web.listen-address={address}")]);
        let _exporter = ChildGuard(command.stderr(Stdio::null()).spawn().unwrap());
        let text =
            wait_until("the exporter responds", WAIT_TIMEOUT, || Api { address }.fetch("/metrics")).text();
        let value = |series: &str| -> f64 {
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix("redis_")?.strip_prefix(series)?.strip_prefix(' '));
            value.unwrap_or_else(|| panic!("no {series} in {text}")).parse().unwrap()
        };
        let exact = ["up", "loading_dump_file", r#"db_keys{db="db0"}"#, r#"db_keys_expiring{db="db1"}"#];
        assert_eq!(exact.map(value), [1.0, 0.0, 2.0, 1.0]);
        assert!(value("memory_used_bytes") > 1e6);
        assert!(value("commands_processed_total") >= 2.0 && value("connections_received_total") >= 2.0);
    }
}

#[test]
#[ignore = "needs haproxy: .ci/run redis"]
fn haproxy_uses_only_nodes_that_are_ready() {
    let mut cluster = Cluster::new(2, &["--followers-max", "1", "--drain-time", "15s"]);
    cluster.nodes[0].seeds.clear();
    let member = add_redis_ports(&mut cluster)[1];
    let follower = add_follower(&mut cluster, &[0], &["--drain-time", "15s"]);
    let [frontend, statistics] = [(); 2].map(|()| cluster.ports.next_address());
    let configuration = format!(
        "global\n maxconn 50\n\
         defaults\n timeout connect 10s\n timeout client 1m\n timeout server 1m\n timeout check 4s\n\
         listen statistics\n mode http\n bind {statistics}\n stats uri /\n\
         listen redis\n bind {frontend}\n balance roundrobin\n option redis-check\n default-server check inter 200ms fall 1\n\
         server node1 {member}\n server node2 {follower}\n"
    );
    let path = cluster.temp_dir().join("haproxy.cfg");
    fs::write(&path, configuration).unwrap();
    let _haproxy = ChildGuard(Command::new("haproxy").args(["-q", "-db", "-f"]).arg(path).spawn().unwrap());
    let wait_for_both = |state: &str, check: &str| {
        wait_until(format!("both nodes are {state}"), WAIT_TIMEOUT, || {
            let text = Api { address: statistics }.fetch("/;csv")?.text();
            let rows = text
                .lines()
                .filter(|row| row.starts_with("redis,node") && row.contains(state) && row.contains(check));
            if rows.count() == 2 { Ok(()) } else { Err(text) }
        });
    };
    // Their seed is not running. A result at layer 7 shows that the port is open.
    cluster.nodes[1..].iter_mut().for_each(|node| node.start());
    wait_for_both(",DOWN,", "L7");
    cluster.nodes[0].start();
    wait_for_both(",UP,", "L7OK");
    (0..2).for_each(|_| RedisClient::connect(frontend).expect(&[("SET a 1", "OK"), ("GET a", "1")]));
    cluster.nodes[1..].iter().for_each(|node| node.terminate());
    wait_for_both(",DOWN,", "L7");
}

#[test]
#[ignore = "needs redis-cli: .ci/run redis"]
fn cli_needs_a_valid_client_certificate_and_a_token() {
    let setup = Setup::start(1);
    let ping = |certificate: Option<&str>, password: Option<&str>| {
        let mut command = Command::new("redis-cli");
        command.args(["--tls", "--cacert", "nodes.ca", "-p", &setup.redis.port().to_string()]);
        command.args(certificate.iter().flat_map(|file| ["--cert", file, "--key", file]));
        let output = setup.run(command.envs(password.map(|token| ("REDISCLI_AUTH", token))).arg("PING"));
        (output.status.success(), output.stdout_text())
    };
    for (certificate, ..) in REFUSED {
        let (has_succeeded, text) = ping(certificate, Some(&setup.operator));
        assert!(!has_succeeded && text.trim().is_empty(), "{certificate:?}: {text}");
    }
    assert_eq!(ping(Some("valid.pem"), Some(&setup.operator)).1, "PONG\n");
    assert!(ping(Some("valid.pem"), None).1.starts_with("NOAUTH"));
}

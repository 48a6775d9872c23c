//! Runs docs/build/migration.md with the real Consul, etcd and Redis, and checks what arrives.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use super::page::PageRunner;
use super::read_page;
use crate::support::{
    ChildGuard, Cluster, CommandOutput, RedisClient, WAIT_TIMEOUT, assert_fails, run, run_cli, wait_until,
};

const CONSUL_DATA: &str = r"
printf '\0\377\r\n' | consul kv put app/binary -
consul kv put -flags 42 app/mode on
consul kv put app/a/b slash
consul kv put 'app/a%2Fb ü' percent
consul kv put app/folder/
consul snapshot save consul.snap
consul kv delete -recurse app/
consul snapshot restore consul.snap";

const ETCD_DATA: &str = r"
etcdctl put services/db up
etcdctl put services/web-1 up --lease $(etcdctl lease grant 3600 | cut -d ' ' -f 2)
printf '\0\377' | etcdctl put $'etcd/\xff'
etcdctl put etcd/empty ''
etcdctl put etcd/changed old
etcdctl put etcd/changed new
etcdctl put etcd/deleted v
etcdctl del etcd/deleted
etcdctl snapshot save snapshot.db
etcdctl get --prefix services/ -w json --limit 1 > partial.json
etcdctl get --prefix services/ -w json --keys-only > keys.json";

const REDIS_DATA: &str = r"
redis-cli -s source.sock <<END
SET session v EX 3600
INCRBY hits 7
HSET user name Ada
RPUSH jobs a
SELECT 1
SADD tags $(seq -s ' ' 1024)
SADD visitors $(seq -s ' ' 1025)
SELECT 2
SET $(printf %01016d 0) fits
SET $(printf %01017d 0) long
SADD urls short $(printf %01025d 0)
HSET pages short 1 $(printf %01025d 0) 2
HSET widest $(printf %01024d 0) 1
SETRANGE largest 1048575 x
SETRANGE large 1048576 x
SELECT 16
SET distant v
END
redis-cli -s source.sock --rdb dump.rdb";

/// Runs scripts in `dir`, after the line `exports`, which points the clients to this test's servers.
struct Shell<'a> {
    dir: &'a Path,
    exports: String,
}

impl Shell<'_> {
    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.arg("-ec").arg(format!("{}\n{script}", self.exports)).current_dir(self.dir);
        command
    }

    fn run(&self, script: &str) -> CommandOutput {
        run(&mut self.command(script), WAIT_TIMEOUT)
    }

    /// Starts a server, waits until `probe` succeeds, and runs `fill`.
    fn start_server(&self, server: &str, probe: &str, fill: &str) -> ChildGuard {
        let log = File::options().create(true).append(true).open(self.dir.join("servers.log")).unwrap();
        let child = ChildGuard(self.command(&format!("exec {server} 2>&1")).stdout(log).spawn().unwrap());
        wait_until(probe, WAIT_TIMEOUT, || match self.run(probe) {
            output if output.status.success() => Ok(()),
            output => Err(output.stderr),
        });
        self.run(fill).expect_code(0);
        child
    }
}

#[test]
#[ignore = "needs Consul, etcd and Redis: .ci/run migration"]
fn migration_page_runs_as_written() {
    let mut cluster = Cluster::new(1, &[]);
    let [redis, consul, serf, raft, etcd, peer, restored, restored_peer] =
        [(); 8].map(|()| cluster.ports.next_address());
    cluster.nodes[0].flags.extend(["--redis".to_owned(), redis.to_string()]);
    cluster.start_all();
    let (api, dir) = (cluster.api(0), cluster.temp_dir().to_owned());
    let shell =
        Shell { dir: &dir, exports: format!("export CONSUL_HTTP_ADDR={consul} ETCDCTL_ENDPOINTS={etcd}") };
    let [http, serf, raft] = [consul, serf, raft].map(|address| address.port());
    let consul = format!(
        "consul agent -dev -hcl disable_update_check=true \
         -hcl 'ports {{ http={http} serf_lan={serf} server={raft} serf_wan=-1 dns=-1 grpc=-1 }}'"
    );
    let etcd = format!(
        "etcd --listen-peer-urls http://{peer} --listen-client-urls http://{etcd} --advertise-client-urls http://{etcd}"
    );
    let source_redis = "redis-server --port 0 --unixsocket source.sock --save '' --databases 17 --repl-diskless-sync-delay 0";
    let _servers = [
        shell.start_server(&consul, "consul kv export", CONSUL_DATA),
        shell.start_server(&etcd, "etcdctl get a", ETCD_DATA),
        shell.start_server(source_redis, "redis-cli -s source.sock ping", REDIS_DATA),
    ];

    let mut runner = PageRunner::new("docs/build/migration.md", &dir, &[api.address], &mut cluster.ports);
    runner.substitutions.extend([
        ("127.0.0.1:2479".to_owned(), restored.to_string()),
        ("127.0.0.1:2480".to_owned(), restored_peer.to_string()),
        ("-p 7712".to_owned(), format!("-p {}", redis.port())),
    ]);
    runner.run(&format!("```sh\n{}\n```\n{}", shell.exports, read_page("docs/build/migration.md")));

    for (key, value) in [
        ("app/binary", &b"\0\xff\r\n"[..]),
        ("app/a/b", b"slash"),
        ("app/a%252Fb%20%C3%BC", b"percent"),
        ("app/folder/", b""),
        ("services/web-1", b"up"),
        ("etcd/%FF", b"\0\xff"),
        ("etcd/empty", b""),
        ("etcd/changed", b"new"),
    ] {
        assert_eq!(run_cli(api, &["get", key]).expect_code(0).stdout, value, "{key}");
    }
    assert!(api.get("session").header("mangrove-expires").is_some());
    RedisClient::connect(redis).expect(&[
        ("INCR hits", "8"),
        ("HGET user name", "Ada"),
        ("SELECT 1", "OK"),
        ("SCARD tags", "1024"),
        ("EXISTS visitors", "0"),
        ("SELECT 2", "OK"),
        ("DBSIZE", "3"),
    ]);

    let import = |name: &str, flags: &[&str]| {
        run_cli(api, &[&["import", dir.join(name).to_str().unwrap()], flags].concat())
    };
    shell.run("cat appendonlydir/*.base.aof > commands").expect_code(0);
    for (name, format) in [
        ("dump.rdb", "a Redis RDB file"),
        ("commands", "Redis commands"),
        ("snapshot.db", "an etcd snapshot"),
        ("consul.snap", "a Consul snapshot"),
    ] {
        assert_fails(import(name, &[]), 1, format);
    }
    assert!(import("keys.json", &[]).expect_code(0).stdout_text().contains("--keys-only"));
    assert!(import("partial.json", &[]).expect_code(0).stdout_text().contains("--limit"));
    let prune = ["--restore", "--delete-added", "--yes", "--prefix", "services/"];
    assert_fails(import("partial.json", &prune), 1, "none was deleted");

    fs::write(dir.join("backup"), api.fetch("/v1/export?prefix=app/").unwrap().body).unwrap();
    for program in ["gzip", "zstd", "pzstd"] {
        shell.run(&format!("{program} -c backup > compressed")).expect_code(0);
        assert!(
            import("compressed", &[]).expect_code(0).stdout_text().contains("5 already present"),
            "{program}"
        );
    }
}

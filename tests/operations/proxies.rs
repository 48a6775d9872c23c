//! Tests the API behind real reverse proxies, and the nginx recipes of the manual as they are printed.

use std::io::Read;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Command;
use std::{fs, io, thread};

use hyper::Method;
use tempfile::TempDir;

use crate::support::{Api, ChildGuard, Cluster, WAIT_TIMEOUT, connect, listen, wait_until};

const PAGE: &str = include_str!("../../docs/reference/proxies.md");

struct Proxy {
    api: Api,
    _process: ChildGuard,
    _dir: TempDir,
}

impl Proxy {
    /// Runs `command` in a directory that has the file `proxy.conf`.
    fn start(command: &mut Command, configuration: &str, address: SocketAddr) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("proxy.conf"), configuration).unwrap();
        command
            .current_dir(&dir)
            .envs(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, dir.path())));
        let process = ChildGuard(command.spawn().unwrap());
        wait_until("the proxy listens", WAIT_TIMEOUT, || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        });
        Self { api: Api { address }, _process: process, _dir: dir }
    }
}

/// Starts nginx with the recipe for `path`. Its first request goes to `first`, and its other server is the node.
fn start_nginx(cluster: &mut Cluster, path: &str, first: SocketAddr) -> Proxy {
    let blocks: Vec<&str> =
        PAGE.split("```nginx\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    let [main, below_path, followers, cors] = blocks[..] else { panic!("{blocks:?}") };
    let (upstream, server) = main.split_at(main.find("server {").unwrap());
    let settings = &server[server.find("proxy_http_version").unwrap()..server.find("location").unwrap()];
    let server = match path {
        "" => server.replace("listen 80;", &format!("listen 80;\n{followers}{cors}")),
        _ => below_path.replace("# and the settings", &format!("{settings}#")),
    };
    let address = cluster.ports.next_address();
    let recipe = format!("{upstream}{server}")
        .replace("10.0.0.1:7710", &first.to_string())
        .replace("10.0.0.2:7710", &cluster.api(0).address.to_string())
        .replace("listen 80;", &format!("listen {address};"));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path .;"))
        .concat();
    let configuration = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths}\n{recipe} }}"
    );
    Proxy::start(
        Command::new("nginx").args(["-e", "stderr", "-p", ".", "-c", "proxy.conf"]),
        &configuration,
        address,
    )
}

/// Passes one request to the node, and closes the connection instead of responding, like a member that dies.
fn lose_one_response(cluster: &mut Cluster) -> SocketAddr {
    let (address, node) = (cluster.ports.next_address(), cluster.api(0).address);
    let listener = listen(address);
    thread::spawn(move || {
        let (client, node) = (listener.accept().unwrap().0, connect(node));
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &client, &mut &node));
            (&node).read_exact(&mut [0]).unwrap();
            client.shutdown(Shutdown::Both).unwrap();
        });
    });
    address
}

#[test]
#[ignore = "needs nginx: .ci/run nginx"]
fn nginx_recipes_repeat_only_reads_and_unsent_requests() {
    let mut cluster = Cluster::start(1, &[]);
    for path in ["", "/store"] {
        let target = format!("{path}/v1/kv/a//b");
        for (method, headers, status, value) in [
            (Method::PUT, &[("if-none-match", "*")][..], 502, Some("me")),
            (Method::GET, &[], 200, Some("me")),
            (Method::DELETE, &[("if-match", "*")], 502, None),
        ] {
            let first = lose_one_response(&mut cluster);
            let nginx = start_nginx(&mut cluster, path, first);
            let body = if method == Method::PUT { "me" } else { "" };
            assert_eq!(
                nginx.api.send(method.clone(), &target, headers, body).unwrap().status,
                status,
                "{method} {target}"
            );
            assert_eq!(cluster.api(0).get_text("a//b").as_deref(), value);
        }

        let dead = cluster.ports.next_address();
        let nginx = start_nginx(&mut cluster, path, dead);
        // nginx keeps a body of this size in a file.
        for value in (0..4).map(|number| vec![number; 200_000]) {
            let response = nginx.api.send(Method::PUT, &target, &[], value.clone()).unwrap();
            assert!(response.is_success(), "{response:?}");
            assert_eq!(response.header("access-control-allow-origin").is_some(), path.is_empty());
            assert_eq!(cluster.api(0).get_value("a//b"), Some(value));
        }
        cluster.api(0).delete("a//b");
    }
}

#[test]
#[ignore = "needs Caddy: .ci/run nginx"]
fn condition_accepts_the_tag_of_a_value_that_caddy_has_compressed() {
    let mut cluster = Cluster::start(1, &[]);
    let (address, node) = (cluster.ports.next_address(), cluster.api(0).address);
    let configuration = format!(
        "{{\nadmin off\nauto_https off\n}}\nhttp://{address} {{\nbind {}\nencode gzip\nreverse_proxy {node}\n}}\n",
        address.ip()
    );
    let arguments = ["run", "--adapter", "caddyfile", "--config", "proxy.conf"];
    let caddy = Proxy::start(Command::new("caddy").args(arguments), &configuration, address);
    let put = |tag: (&str, &str)| {
        let headers = [("content-type", "text/plain"), tag];
        caddy.api.send(Method::PUT, "/v1/kv/k", &headers, "text ".repeat(500)).unwrap().status
    };
    assert_eq!(put(("if-none-match", "*")), 201);
    let read = caddy.api.send(Method::GET, "/v1/kv/k", &[("accept-encoding", "gzip")], "").unwrap();
    assert_eq!(read.header("content-encoding"), Some("gzip"));
    let condition = ("if-match", read.header("etag").unwrap());
    assert_eq!([put(condition), put(condition)], [204, 412]);
}

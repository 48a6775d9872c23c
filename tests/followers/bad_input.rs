//! Tests of wrong settings, unsuitable upstreams and faulty children.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use super::{FAST_HEARTBEAT, MEMBER_FLAGS, start_pair, wait_followers_view, wait_readiness};
use crate::support::{
    Api, Cluster, WAIT_TIMEOUT, assert_fails, listen, mangrove, random_bytes, run, run_cli, wait_until,
};

/// Returns every file below `dir` with its contents.
fn read_files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let read = |path: PathBuf| {
        if path.is_dir() { read_files(&path) } else { vec![(path.clone(), std::fs::read(path).unwrap())] }
    };
    paths.into_iter().flat_map(read).collect()
}

#[test]
fn contradictory_settings_are_rejected_in_one_line() {
    let temp_dir = tempfile::tempdir().unwrap();
    let follow = "--follow=http://127.0.0.1:1";
    for (flags, expected) in [
        (
            &[follow, "--join=127.0.0.1:1"][..],
            "--follow makes this node a follower, but --join makes it a member",
        ),
        (&[follow, "--found"], "--found makes it a member"),
        (&[follow, "--secret-file=file"], "must not hold the cluster secret"),
        (&[follow, "--followers-max=3"], "add --relay"),
        (&[follow, "--memory", "--require-data"], "--memory uses none"),
        (&["--relay=http://127.0.0.1:1"], "--relay applies only to followers"),
        (&["--memory"], "--memory applies only to followers"),
        (&["--follow=ftp://host"], "URLs of nodes"),
        (&["--follow="], "--follow is empty"),
        (&[follow, "--relay=http://0.0.0.0:1"], "other followers can reach"),
        (&[follow, "--relay=http://[::]:1"], "other followers can reach"),
        (&[follow, "--relay=http://127.0.0.1:0"], "other followers can reach"),
        (&[follow, "--relay=http://127.0.0.1:1"], "the only address in --follow"),
    ] {
        let output = run(mangrove().arg("serve").args(flags).current_dir(temp_dir.path()), WAIT_TIMEOUT);
        assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
        assert_fails(output, 2, expected);
    }
    assert_eq!(std::fs::read_dir(temp_dir.path()).unwrap().count(), 0);
}

#[test]
fn data_directory_of_the_other_role_is_refused_and_unchanged() {
    let mut cluster = start_pair(&[]);
    cluster.nodes.iter_mut().for_each(|node| node.stop());
    let (member_dir, follower_dir) = (cluster.nodes[0].data_dir.clone(), cluster.nodes[1].data_dir.clone());
    for (index, dir, expected) in
        [(1, member_dir, "belongs to a member"), (0, follower_dir, "belongs to a follower")]
    {
        let files = read_files(&dir);
        cluster.nodes[index].data_dir = dir.clone();
        let output = run(&mut cluster.nodes[index].command(), WAIT_TIMEOUT);
        assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
        assert_fails(output, 2, expected);
        assert!(read_files(&dir) == files, "{} has changed", dir.display());
    }
}

#[test]
fn follower_refuses_another_engine_than_its_directory_has() {
    let mut cluster = start_pair(&[]);
    cluster.nodes[1].stop();
    let output = run(cluster.nodes[1].command().arg("--engine=sled"), WAIT_TIMEOUT).expect_code(2);
    assert!(output.stderr.contains("was created with fjall"), "{}", output.stderr);
    let output = run(mangrove().arg("convert").arg(&cluster.nodes[1].data_dir).arg("sled"), WAIT_TIMEOUT);
    assert_fails(output, 2, "belongs to a follower");
}

#[test]
fn follower_forwards_no_write_to_a_web_server_that_is_not_a_node() {
    let mut cluster = start_pair(&[]);
    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    let (web_server, (sender, requests)) = (listen(cluster.nodes[0].http), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        for mut stream in web_server.incoming().map(Result::unwrap) {
            let mut request = [0; 4096];
            if stream.read(&mut request).is_ok() && sender.send(request[..3].to_vec()).is_err() {
                return;
            }
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi");
        }
    });
    cluster.nodes[1].start_and_wait();
    let response = cluster.api(1).try_put("k", "1").unwrap();
    assert!(response.status == 503 && response.text().contains("is not a node"), "{}", response.text());
    assert!(requests.try_iter().all(|method| method != b"PUT"));
}

/// Waits until the follower gives `reason` in its log, in `status` and in `/readyz`, and checks that it serves.
#[track_caller]
fn assert_serves_and_reports(cluster: &Cluster, reason: &str) {
    wait_readiness(&cluster.nodes[1], 200, reason);
    cluster.nodes[1].wait_log(reason, 1);
    wait_until("status gives the reason", WAIT_TIMEOUT, || {
        let text = run_cli(cluster.api(1), &["status"]).stdout_text();
        if text.split_whitespace().collect::<Vec<_>>().join(" ").contains(reason) {
            Ok(())
        } else {
            Err(text)
        }
    });
    assert_eq!(cluster.api(1).get_text("k").as_deref(), Some("1"));
}

#[test]
fn follower_keeps_serving_and_retrying_while_its_upstream_is_unsuitable() {
    let mut cluster = start_pair(&[]);
    cluster.api(0).put("k", "1");
    cluster.wait_equal_roots();
    cluster.nodes[0].stop();

    // A version without followers does not know the route.
    let old_node = listen(cluster.nodes[0].http);
    let answer_twice = std::thread::spawn(move || {
        for mut stream in old_node.incoming().take(2).map(Result::unwrap) {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
    });
    cluster.nodes[1].wait_log("404", 1);
    answer_twice.join().unwrap();

    cluster.nodes[0].flags.clear();
    cluster.nodes[0].start_and_wait();
    assert_serves_and_reports(&cluster, "--followers-max");

    cluster.nodes[0].stop();
    cluster.nodes[0].flags = MEMBER_FLAGS.iter().map(ToString::to_string).collect();
    cluster.nodes[0].start_and_wait();
    cluster.api(0).put("k", "2");
    cluster.wait_everywhere("k", Some("2"));
}

/// Opens a replication connection and reads the response's headers.
fn upgrade(node: Api) -> TcpStream {
    let mut stream = TcpStream::connect(node.address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let headers = "Host: localhost\r\nConnection: upgrade\r\nUpgrade: mangrove-follow/1";
    let features = follow::LinkFeatures::ALL.names().join(",");
    write!(stream, "GET /v1/follow HTTP/1.1\r\n{headers}\r\nMangrove-Follow-Features: {features}\r\n\r\n")
        .unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    assert!(response.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&response));
    stream
}

#[test]
fn children_that_send_garbage_or_nothing_are_disconnected() {
    let cluster = start_pair(&[]);
    let member = cluster.api(0);
    let mut streams = vec![upgrade(member)];
    for seed in 0..5 {
        let mut stream = upgrade(member);
        let _ = stream.write_all(&random_bytes(seed, 100_000));
        streams.push(stream);
    }
    member.put("k", "1");
    cluster.wait_everywhere("k", Some("1"));
    for mut stream in streams {
        let result = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(result, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)), "{result:?}");
    }
    assert_eq!(member.list_keys(""), ["k"]);
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn stalled_child_is_dropped_while_the_other_keeps_up() {
    let mut cluster = start_pair(&[]);
    let stalled = cluster.add_follower("stalled", &[0], FAST_HEARTBEAT);
    cluster.nodes[stalled].start_and_wait();
    cluster.nodes[stalled].pause();
    // The values exceed the socket buffers and the child's send window.
    for number in 0..24 {
        cluster.api(0).put(&format!("large/{number}"), random_bytes(number, 1_000_000));
    }
    wait_until("the other follower has all values", WAIT_TIMEOUT, || {
        let count = cluster.api(1).list_keys("large/").len();
        if count == 24 { Ok(()) } else { Err(count.to_string()) }
    });
    wait_followers_view(cluster.api(0), "one child", |view| view["slots"]["used"] == 1);
    cluster.nodes[stalled].resume();
    cluster.wait_equal_roots();
}

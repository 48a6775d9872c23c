//! Which node a command asks: the one of this machine, wherever its settings put it, and of several one that answers.

use std::fs;
use std::process::Command;

use crate::operator::TestAuthority;
use crate::support::{Cluster, Node, QUICK, Ran, SOON, mangrove, run, until};

/// A command with these variables, and no endpoint.
fn asked(arguments: &[&str], variables: &[(&str, String)]) -> Ran {
    run(mangrove().args(arguments).envs(variables.iter().map(|(name, value)| (name, value))), SOON)
}

#[test]
fn commands_follow_the_settings_of_the_node_on_the_same_machine() {
    let cluster = Cluster::start(1, QUICK);
    let (http, file) = (cluster.nodes[0].http.to_string(), cluster.home().join("mangrove.toml"));
    fs::write(&file, format!("http = \"{http}\"\n")).unwrap();
    for variable in [("MANGROVE_HTTP", http.clone()), ("MANGROVE_CONFIG", file.display().to_string())] {
        assert_eq!(asked(&["health"], std::slice::from_ref(&variable)).expect(0).text(), "ready\n");
        asked(&["put", "a", "v"], std::slice::from_ref(&variable)).expect(0);
        assert!(asked(&["status"], &[variable]).expect(0).text().contains("nothing to compare with"));
    }
    // A settings file that only the node may read, or that is gone, says nothing.
    let gone = cluster.home().join("gone").display().to_string();
    asked(&["get", "a"], &[("MANGROVE_HTTP", http.clone()), ("MANGROVE_CONFIG", gone)]).expect(0);
    // Who names a node means that one.
    let nowhere = ("MANGROVE_HTTP", "127.0.0.1:9".to_owned());
    asked(&["health", "--endpoint", &format!("http://{http}")], std::slice::from_ref(&nowhere)).expect(0);
    asked(&["health"], &[nowhere, ("MANGROVE_ENDPOINTS", http)]).expect(0);
    let wrong = asked(&["health"], &[("MANGROVE_HTTP", "everywhere".to_owned())]).expect(2).stderr;
    assert!(wrong.contains("MANGROVE_HTTP") && wrong.contains("--endpoint"), "{wrong}");
}

/// As in a container: one environment for the node and for its health check. The certificate names the node as others call it.
#[test]
fn the_health_check_goes_on_when_the_node_serves_https() {
    let mut cluster = Cluster::planned(1, QUICK);
    let home = cluster.home().to_owned();
    let made = TestAuthority::new().issue("n1.store.example", 4096);
    let variables = [("MANGROVE_HTTP_CERT", "cert", made.cert), ("MANGROVE_HTTP_KEY", "key", made.key)];
    let mut environment = vec![("MANGROVE_HTTP", cluster.nodes[0].http.to_string())];
    for (variable, name, bytes) in variables {
        fs::write(home.join(name), bytes).unwrap();
        environment.push((variable, home.join(name).display().to_string()));
    }
    let node = &mut cluster.nodes[0];
    let mut command = node.command();
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    node.start_by(command);
    until("the node is healthy", SOON, || match asked(&["health"], &environment) {
        ran if ran.code() == Some(0) => Ok(()),
        ran => Err(ran.stderr),
    });
    asked(&["put", "a", "v"], &environment).expect(0);
    // Another one is not taken for it.
    fs::write(home.join("cert"), TestAuthority::new().issue("n1.store.example", 4096).cert).unwrap();
    asked(&["health"], &environment).expect(1);
}

#[test]
fn an_endpoint_that_hangs_is_passed_over_and_no_write_is_done_twice() {
    let cluster = Cluster::start(2, QUICK);
    let [near, far]: [&Node; 2] = [&cluster.nodes[0], &cluster.nodes[1]];
    let endpoints = format!("http://{},http://{}", near.http, far.http);
    let by = |arguments: &[&str]| {
        let mut command: Command = mangrove();
        command.args(arguments).args(["--next-after", "1s"]).env("MANGROVE_ENDPOINTS", &endpoints);
        run(&mut command, SOON)
    };
    by(&["put", "k", "old"]).expect(0);
    cluster.wait_everywhere("k", Some("old"));
    near.pause();
    by(&["put", "k", "new"]).expect(0);
    assert_eq!(by(&["get", "k"]).expect(0).text(), "new");
    by(&["status"]).expect(0);
    by(&["members"]).expect(0);
    by(&["export", cluster.home().join("export").to_str().unwrap()]).expect(0);
    near.resume();
    cluster.wait_everywhere("k", Some("new"));
    cluster.wait_equal_roots();
    assert_eq!(near.api().siblings("k").values.len(), 1);
}

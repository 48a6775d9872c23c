//! What stands around the commands: settings shown and written down, completions, manual pages, exit codes, colours.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use crate::support::{Cluster, QUICK, SOON, ask, json, mangrove, run, signal};
use serde_json::Value;

fn program(arguments: &[&str], folder: &Path) -> Command {
    let mut command = mangrove();
    command.args(arguments).current_dir(folder);
    command
}

#[test]
fn the_settings_that_hold_are_shown_with_who_said_them() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("n.toml"), "fanout = 5\nname = \"of-the-file\"\n").unwrap();
    let serve = ["serve", "--config", "n.toml", "--http", "127.0.0.1:1234", "--print-config"];
    let ran = run(program(&serve, folder.path()).env("MANGROVE_NAME", "n9").env("MANGROVE_PORT", "x"), SOON)
        .expect(0);
    let line = |key: &str| {
        let text = ran.text();
        let line = text.lines().find(|line| line.starts_with(&format!("{key} "))).unwrap().to_owned();
        line.split_whitespace().skip(1).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(line("http"), ["127.0.0.1:1234", "--http"]);
    assert_eq!(line("name"), ["n9", "MANGROVE_NAME"]);
    assert_eq!(line("fanout"), ["5", "n.toml:1:1"]);
    assert_eq!(line("repair_interval"), ["1s", "default"]);
    assert!(ran.stderr.contains("MANGROVE_PORT"), "{}", ran.stderr);
    let rows = json(&run(program(&serve, folder.path()).arg("--json"), SOON).expect(0));
    let row = |key: &str| rows.as_array().unwrap().iter().find(|row| row["key"] == key).unwrap().clone();
    assert_eq!((&row("fanout")["value"], &row("fanout")["source"]), (&"5".into(), &"file".into()));
    assert_eq!((&row("join")["value"], &row("join")["said_by"]), (&Value::Null, &Value::Null));
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing was started");
}

#[test]
fn the_settings_file_that_is_written_starts_a_node() {
    let cluster = Cluster::planned(1, &[]);
    let (node, home) = (&cluster.nodes[0], cluster.home());
    let said = run(&mut program(&["init"], home), SOON).expect(0).stderr;
    assert!(said.contains("mangrove serve --config mangrove.toml"), "{said}");
    let file = home.join("mangrove.toml");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(run(&mut program(&["init", "-"], home), SOON).expect(0).text(), text);
    fs::write(&file, text.replace("#name = \"n1\"", "name = \"of-the-file\"")).unwrap();
    let refused = run(&mut program(&["init"], home), SOON).expect(2).stderr;
    assert!(refused.contains("--force") && refused.lines().count() == 1, "{refused}");
    let mut serve = program(&["serve", "--config", "mangrove.toml", "--data-dir"], home);
    serve.arg(&node.data_dir).args(["--http", &node.http.to_string(), "--gossip", &node.gossip.to_string()]);
    let mut running =
        crate::support::Killed(serve.stderr(fs::File::create(home.join("log")).unwrap()).spawn().unwrap());
    let view = crate::support::until("the node answers", SOON, || node.api().view());
    assert_eq!(view.node.name, "of-the-file");
    assert!(signal(running.0.id(), "TERM"));
    assert!(running.0.wait().unwrap().success());
    run(&mut program(&["init", "--force"], home), SOON).expect(0);
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    run(&mut program(&["init", "no/such/folder"], home), SOON).expect(2);
}

#[test]
fn shells_and_man_take_what_is_made_for_them() {
    let folder = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run(&mut program(&["completions", shell], folder.path()), SOON).expect(0).text();
        assert!(script.contains("print-config") && script.contains("edit"), "{shell}");
        fs::write(folder.path().join(shell), script).unwrap();
    }
    let path = folder.path();
    let words = "source ./bash; COMP_WORDS=(mangrove serve --durability ''); COMP_CWORD=3
        _mangrove mangrove '' --durability; echo ${COMPREPLY[@]}";
    // Each where it is installed: bash is where anybody builds this.
    let shells: [(&str, &[&str], &str); 4] = [
        ("bash", &["-n", "bash"], ""),
        ("bash", &["-c", words], "fsync interval\n"),
        ("zsh", &["-n", "zsh"], ""),
        ("fish", &["--no-execute", "fish"], ""),
    ];
    for (shell, arguments, says) in shells {
        if shell == "bash" || installed(shell) {
            let ran = run(Command::new(shell).args(arguments).current_dir(path), SOON).expect(0);
            assert_eq!((ran.text().as_str(), ran.stderr.as_str()), (says, ""), "{shell} {arguments:?}");
        }
    }

    let pages = path.join("new/man1");
    run(program(&["man", "--dir"], path).arg(&pages), SOON).expect(0);
    for page in ["mangrove.1", "mangrove-serve.1", "mangrove-bench-load.1"] {
        let text = fs::read_to_string(pages.join(page)).unwrap();
        assert!(text.contains(".SH SYNOPSIS"), "{page}: {text}");
        if installed("groff") {
            let mut groff = Command::new("groff");
            let ran = run(groff.args(["-man", "-Tutf8", "-ww", "-z"]).arg(pages.join(page)), SOON).expect(0);
            assert_eq!(ran.stderr, "", "{page}");
        }
    }
    let page = run(&mut program(&["man"], path), SOON).expect(0).text();
    assert_eq!(page, fs::read_to_string(pages.join("mangrove.1")).unwrap());
}

fn installed(program: &str) -> bool {
    let found = Command::new("sh").args(["-c", &format!("command -v {program}")]).output().unwrap();
    found.status.success()
}

#[test]
fn colours_are_for_terminals_unless_somebody_says_otherwise() {
    let cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    let coloured = |variables: &[(&str, &str)]| {
        let mut status = mangrove();
        status.args(["status", "--endpoint", &format!("http://{}", api.address)]).env_remove("NO_COLOR");
        run(status.envs(variables.iter().copied()), SOON).expect(0).text().contains('\u{1b}')
    };
    assert!(!coloured(&[]), "piped");
    assert!(coloured(&[("CLICOLOR_FORCE", "1")]));
    assert!(!coloured(&[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]));
}

/// Each code of the list in `mangrove --help` and docs/commands.md, brought about.
#[test]
fn exit_codes_are_those_that_are_documented() {
    let mut cluster = Cluster::start(1, QUICK);
    let api = cluster.api(0);
    ask(api, &["put", "a", "1"]).expect(0);
    ask(api, &["get", "b"]).expect(1);
    ask(api, &["get", "a", "--no-such-flag"]).expect(2);
    let folder = cluster.home().join("folder");
    std::fs::create_dir(&folder).unwrap();
    std::os::unix::fs::symlink("nowhere", folder.join("link")).unwrap();
    std::fs::write(folder.join("file"), "1").unwrap();
    ask(api, &["import", "--dir", folder.to_str().unwrap()]).expect(3);
    assert_eq!(json(&ask(api, &["health", "--json"]).expect(0))["ready"], true);
    cluster.nodes[0].stop();
    ask(api, &["get", "a"]).expect(1);
    let health = json(&ask(api, &["health", "--json"]).expect(1));
    assert!(health["ready"] == false && health["reason"].as_str().unwrap().contains("cannot be reached"));
    let node = &mut cluster.nodes[0];
    node.start_ready();
    // A stop waits for a write whose value has not come, so it cannot end before the second signal.
    let mut unfinished = TcpStream::connect(api.address).unwrap();
    let head =
        "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n";
    unfinished.write_all(head.as_bytes()).unwrap();
    unfinished.set_read_timeout(Some(SOON)).unwrap();
    let mut goes_on = [0; 12];
    unfinished.read_exact(&mut goes_on).unwrap();
    assert_eq!(&goes_on, b"HTTP/1.1 100");
    for name in ["INT", "TERM"] {
        assert!(signal(node.pid(), name));
    }
    assert_eq!(node.wait_end().code(), Some(130));
    let help = run(mangrove().arg("--help"), SOON).expect(0).text();
    let codes =
        help.split("Exit codes:").nth(1).unwrap().lines().filter_map(|line| line.split_whitespace().next());
    assert_eq!(codes.collect::<Vec<_>>(), ["0", "1", "2", "3", "130"]);
}

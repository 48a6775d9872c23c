//! Tests the supporting features of the command line: `--print-config`, `init`, completions, man pages,
//! colours and exit codes.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, mangrove, parse_json, run, run_cli, send_signal};
use serde_json::Value;

fn mangrove_in(arguments: &[&str], dir: &Path) -> Command {
    let mut command = mangrove();
    command.args(arguments).current_dir(dir);
    command
}

#[test]
fn print_config_shows_values_and_their_sources() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("n.toml"), "fanout = 5\nname = \"of-the-file\"\n").unwrap();
    let serve = ["serve", "--config", "n.toml", "--http", "127.0.0.1:1234", "--print-config"];
    let output = run(
        mangrove_in(&serve, dir.path()).env("MANGROVE_NAME", "n9").env("MANGROVE_PORT", "x"),
        WAIT_TIMEOUT,
    )
    .expect_code(0);
    let setting_columns = |key: &str| {
        let text = output.stdout_text();
        let line = text.lines().find(|line| line.starts_with(&format!("{key} "))).unwrap().to_owned();
        line.split_whitespace().skip(1).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(setting_columns("http"), ["127.0.0.1:1234", "--http"]);
    assert_eq!(setting_columns("name"), ["n9", "MANGROVE_NAME"]);
    assert_eq!(setting_columns("fanout"), ["5", "n.toml:1:1"]);
    assert_eq!(setting_columns("repair_interval"), ["1s", "default"]);
    assert!(output.stderr.contains("MANGROVE_PORT"), "{}", output.stderr);
    let rows = parse_json(&run(mangrove_in(&serve, dir.path()).arg("--json"), WAIT_TIMEOUT).expect_code(0));
    let row = |key: &str| rows.as_array().unwrap().iter().find(|row| row["key"] == key).unwrap().clone();
    assert_eq!((&row("fanout")["value"], &row("fanout")["source"]), (&"5".into(), &"file".into()));
    assert_eq!((&row("join")["value"], &row("join")["said_by"]), (&Value::Null, &Value::Null));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no node may be started");
}

#[test]
fn init_writes_usable_config_file() {
    let cluster = Cluster::new(1, &[]);
    let (node, temp_dir) = (&cluster.nodes[0], cluster.temp_dir());
    let stderr = run(&mut mangrove_in(&["init"], temp_dir), WAIT_TIMEOUT).expect_code(0).stderr;
    assert!(stderr.contains("mangrove serve --config mangrove.toml"), "{stderr}");
    let file = temp_dir.join("mangrove.toml");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(
        run(&mut mangrove_in(&["init", "-"], temp_dir), WAIT_TIMEOUT).expect_code(0).stdout_text(),
        text
    );
    fs::write(&file, text.replace("#name = \"n1\"", "name = \"of-the-file\"")).unwrap();
    let rejection = run(&mut mangrove_in(&["init"], temp_dir), WAIT_TIMEOUT).expect_code(2).stderr;
    assert!(rejection.contains("--force") && rejection.lines().count() == 1, "{rejection}");
    let mut serve = mangrove_in(&["serve", "--config", "mangrove.toml", "--data-dir"], temp_dir);
    serve.arg(&node.data_dir).args(["--http", &node.http.to_string(), "--gossip", &node.gossip.to_string()]);
    let mut child = crate::support::ChildGuard(
        serve.stderr(fs::File::create(temp_dir.join("log")).unwrap()).spawn().unwrap(),
    );
    let view = crate::support::wait_until("the node responds", WAIT_TIMEOUT, || node.api().view());
    assert_eq!(view.node.name, "of-the-file");
    assert!(send_signal(child.0.id(), "TERM"));
    assert!(child.wait_exit().success());
    run(&mut mangrove_in(&["init", "--force"], temp_dir), WAIT_TIMEOUT).expect_code(0);
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    run(&mut mangrove_in(&["init", "no/such/folder"], temp_dir), WAIT_TIMEOUT).expect_code(2);
}

#[test]
fn generated_completions_and_man_pages_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run(&mut mangrove_in(&["completions", shell], dir.path()), WAIT_TIMEOUT)
            .expect_code(0)
            .stdout_text();
        assert!(script.contains("print-config") && script.contains("edit"), "{shell}");
        fs::write(dir.path().join(shell), script).unwrap();
    }
    let path = dir.path();
    let completion_script = "source ./bash; COMP_WORDS=(mangrove serve --durability ''); COMP_CWORD=3
        _mangrove mangrove '' --durability; echo ${COMPREPLY[@]}";
    // Bash is assumed to be installed. The other shells are tested only if they are.
    let shells: [(&str, &[&str], &str); 4] = [
        ("bash", &["-n", "bash"], ""),
        ("bash", &["-c", completion_script], "fsync interval\n"),
        ("zsh", &["-n", "zsh"], ""),
        ("fish", &["--no-execute", "fish"], ""),
    ];
    for (shell, arguments, expected) in shells {
        if shell == "bash" || is_installed(shell) {
            let output =
                run(Command::new(shell).args(arguments).current_dir(path), WAIT_TIMEOUT).expect_code(0);
            assert_eq!(
                (output.stdout_text().as_str(), output.stderr.as_str()),
                (expected, ""),
                "{shell} {arguments:?}"
            );
        }
    }

    let pages = path.join("new/man1");
    run(mangrove_in(&["man", "--dir"], path).arg(&pages), WAIT_TIMEOUT).expect_code(0);
    for page in ["mangrove.1", "mangrove-serve.1", "mangrove-bench-load.1"] {
        let text = fs::read_to_string(pages.join(page)).unwrap();
        assert!(text.contains(".SH SYNOPSIS"), "{page}: {text}");
        if is_installed("groff") {
            let mut groff = Command::new("groff");
            let output = run(groff.args(["-man", "-Tutf8", "-ww", "-z"]).arg(pages.join(page)), WAIT_TIMEOUT)
                .expect_code(0);
            assert_eq!(output.stderr, "", "{page}");
        }
    }
    let page = run(&mut mangrove_in(&["man"], path), WAIT_TIMEOUT).expect_code(0).stdout_text();
    assert_eq!(page, fs::read_to_string(pages.join("mangrove.1")).unwrap());
}

fn is_installed(program: &str) -> bool {
    let lookup = Command::new("sh").args(["-c", &format!("command -v {program}")]).output().unwrap();
    lookup.status.success()
}

#[test]
fn colour_is_off_when_piped_unless_forced() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    let is_coloured = |variables: &[(&str, &str)]| {
        let mut status = mangrove();
        status.args(["status", "--endpoint", &format!("http://{}", api.address)]).env_remove("NO_COLOR");
        run(status.envs(variables.iter().copied()), WAIT_TIMEOUT)
            .expect_code(0)
            .stdout_text()
            .contains('\u{1b}')
    };
    assert!(!is_coloured(&[]), "piped");
    assert!(is_coloured(&[("CLICOLOR_FORCE", "1")]));
    assert!(!is_coloured(&[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]));
}

/// Triggers every exit code listed in `mangrove --help` and docs/reference/commands.md.
#[test]
fn exit_codes_match_documentation() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let api = cluster.api(0);
    run_cli(api, &["put", "a", "1"]).expect_code(0);
    run_cli(api, &["get", "b"]).expect_code(1);
    run_cli(api, &["get", "a", "--no-such-flag"]).expect_code(2);
    let dir = cluster.temp_dir().join("folder");
    std::fs::create_dir(&dir).unwrap();
    std::os::unix::fs::symlink("nowhere", dir.join("link")).unwrap();
    std::fs::write(dir.join("file"), "1").unwrap();
    run_cli(api, &["import", "--dir", dir.to_str().unwrap()]).expect_code(3);
    assert_eq!(parse_json(&run_cli(api, &["health", "--json"]).expect_code(0))["ready"], true);
    cluster.nodes[0].stop();
    run_cli(api, &["get", "a"]).expect_code(1);
    let health = parse_json(&run_cli(api, &["health", "--json"]).expect_code(1));
    assert!(health["ready"] == false && health["reason"].as_str().unwrap().contains("cannot be reached"));
    let node = &mut cluster.nodes[0];
    node.start_and_wait();
    // Shutdown waits for a write whose body has not arrived, so the node is still running when the second
    // signal arrives.
    let mut unfinished = TcpStream::connect(api.address).unwrap();
    let request_head =
        "PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n";
    unfinished.write_all(request_head.as_bytes()).unwrap();
    unfinished.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut status_line = [0; 12];
    unfinished.read_exact(&mut status_line).unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 100");
    for name in ["INT", "TERM"] {
        assert!(send_signal(node.pid(), name));
    }
    assert_eq!(node.wait_exit().code(), Some(130));
    let help = run(mangrove().arg("--help"), WAIT_TIMEOUT).expect_code(0).stdout_text();
    let codes =
        help.split("Exit codes:").nth(1).unwrap().lines().filter_map(|line| line.split_whitespace().next());
    assert_eq!(codes.collect::<Vec<_>>(), ["0", "1", "2", "3", "75", "76", "130"]);
}

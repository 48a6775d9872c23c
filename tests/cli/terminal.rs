//! Tests that values cannot control a terminal, and that pipes and files get them unchanged.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::{Cluster, WAIT_TIMEOUT, parse_json, run, run_cli};

/// These set the title, a colour and the direction of text, and erase what is already on the screen.
const CONTROLS: [&str; 7] = ["\x1b]0;title", "\x07", "\x1b[35m", "\u{9b}31m", "\u{202e}", "\x7f", "\rover"];

/// Runs a line of shell with a terminal as stdout and stderr, and returns what that terminal receives.
fn run_at_terminal(cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new("script");
    command.args(["-qec", line, "/dev/null"]).current_dir(cluster.temp_dir());
    command.env("M", env!("CARGO_BIN_EXE_mangrove")).env("MANGROVE_ENDPOINTS", cluster.nodes[0].url());
    command
        .env("SHELL", "/bin/sh")
        .env("TERM", "xterm")
        .env_remove("NO_COLOR")
        .stdin(std::process::Stdio::null());
    // A raw C1 byte is invalid UTF-8.
    let screen = String::from_utf8(run(&mut command, WAIT_TIMEOUT).stdout).expect(line);
    for control in CONTROLS {
        assert!(!screen.contains(control), "{line}: {screen:?}");
    }
    screen
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the `script` of util-linux")]
fn no_command_passes_control_characters_to_a_terminal() {
    let cluster = Cluster::start(1, &["--history-prefix=*"]);
    let (api, dir) = (cluster.api(0), cluster.temp_dir());
    let text = CONTROLS.concat() + "end\n";
    let binary = [text.as_bytes(), b"\x9b31m\xff"].concat();
    api.put("text", text.clone());
    api.put("binary", binary.clone());
    run_cli(api, &["put", "hash", &text, "--field", "\u{9b}31m\u{202e}"]).expect_code(0);
    fs::write(dir.join("operations"), r#"{"op":"get","key":"text","text":true}"#).unwrap();
    fs::create_dir(dir.join("site")).unwrap();
    fs::write(dir.join("site/page"), "old\n").unwrap();
    run_cli(api, &["bundle", "publish", "web", dir.join("site").to_str().unwrap()]).expect_code(0);
    fs::write(dir.join("site/page"), &text).unwrap();

    for line in [
        "$M get text",
        "$M get binary",
        "$M get binary --output /dev/tty >/dev/null",
        "$M get binary --output /dev/stderr >/dev/null",
        "$M get hash",
        "$M batch operations",
        "$M history text --json",
        "$M export /dev/tty >/dev/null",
        "$M bundle diff web site",
        "$M bundle diff web site --json",
        r#"$M import "$(cat site/page)""#,
    ] {
        let screen = run_at_terminal(&cluster, line);
        assert!(screen.contains(r"\u202e") || screen.contains('\u{fffd}'), "{line}: {screen:?}");
    }
    let refusal = run_at_terminal(&cluster, "$M export -; echo code $?");
    assert!(refusal.contains("redirect the output") && refusal.contains("code 2"), "{refusal}");
    let shown: Value = serde_json::from_str(&run_at_terminal(&cluster, "$M batch operations")).unwrap();
    assert_eq!(shown, parse_json(&run_cli(api, &["batch", dir.join("operations").to_str().unwrap()])));
    assert!(run_at_terminal(&cluster, "$M bundle diff web site").contains("\x1b[31m-old\x1b[0m"));

    run_at_terminal(
        &cluster,
        "$M get binary | cat >piped; $M get binary -o file; $M bundle diff web site >diff",
    );
    assert_eq!(["piped", "file"].map(|name| fs::read(dir.join(name)).unwrap()), [binary.clone(), binary]);
    assert!(fs::read_to_string(dir.join("diff")).unwrap().contains(&CONTROLS[..6].concat()));
}

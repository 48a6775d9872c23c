//! Tests `mangrove edit`, using shell scripts as the editor.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{
    Api, Cluster, CommandOutput, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, parse_json, run, run_cli,
};
use jiff::Timestamp;

/// Edits a key with a shell script, which gets the file as `$1`.
struct ScriptedEditor {
    dir: PathBuf,
}

impl ScriptedEditor {
    fn new(temp_dir: &Path) -> Self {
        let dir = temp_dir.join("desk");
        fs::create_dir(&dir).unwrap();
        Self { dir }
    }

    fn command(&self, api: Api, key: &str, script: &str) -> Command {
        let script_path = self.dir.join("editor.sh");
        fs::write(&script_path, format!("#!/bin/sh\nset -e\n{script}\n")).unwrap();
        let mut command = mangrove();
        command.args(["edit", key, "--endpoint", &format!("http://{}", api.address)]);
        // `VISUAL` takes precedence over `EDITOR`, and may include arguments for the editor.
        command.env("VISUAL", format!("sh {}", script_path.display())).env("EDITOR", "false");
        command.env("TMPDIR", &self.dir);
        command
    }

    fn edit(&self, api: Api, key: &str, script: &str) -> CommandOutput {
        run(&mut self.command(api, key, script), WAIT_TIMEOUT)
    }

    /// Returns the temporary directories in which drafts were left behind.
    fn leftover_dirs(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(&self.dir).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.is_dir()).collect()
    }
}

#[test]
fn edit_updates_value_and_preserves_metadata() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, editor) = (cluster.api(0), ScriptedEditor::new(cluster.temp_dir()));
    run_cli(api, &["put", "etc/app.toml", "port = 1", "--content-type", "application/toml", "--ttl", "1h"])
        .expect_code(0);
    // The draft is readable only by its owner. It is named after the key, so that the editor can detect the
    // file type.
    let check_script = "test \"$(basename \"$1\")\" = app.toml; test -n \"$(find \"$1\" -perm 600)\"
        test -n \"$(find \"$(dirname \"$1\")\" -prune -perm 700)\"; test \"$(cat \"$1\")\" = 'port = 1'";
    let unchanged = editor.edit(api, "etc/app.toml", check_script).expect_code(0);
    assert!(unchanged.stderr.contains("nothing was written"), "{}", unchanged.stderr);
    let before = api.get("etc/app.toml");
    assert_eq!(
        editor.edit(api, "etc/app.toml", "echo 'port = 1' > \"$1\"").expect_code(0).stderr,
        unchanged.stderr
    );
    assert_eq!(api.get("etc/app.toml").header("mangrove-context"), before.header("mangrove-context"));

    editor.edit(api, "etc/app.toml", "sed -i.old 's/1/2/' \"$1\"; rm \"$1.old\"").expect_code(0);
    let after = api.get("etc/app.toml");
    assert_eq!(
        (after.text(), after.header("content-type")),
        ("port = 2".to_owned(), Some("application/toml"))
    );
    let expires = |response: &crate::support::Response| {
        response.header("mangrove-expires").unwrap().parse::<Timestamp>().unwrap()
    };
    let drift = expires(&after).duration_since(expires(&before)).abs();
    assert!(drift.as_secs() < 30, "the expiry must be preserved: {drift}");

    // Editing a missing key creates it.
    let report = parse_json(
        &run(editor.command(api, "new", "echo hello > \"$1\"").arg("--json"), WAIT_TIMEOUT).expect_code(0),
    );
    assert_eq!((&report["written"], &report["siblings"]), (&true.into(), &1.into()));
    assert_eq!(api.get_text("new").as_deref(), Some("hello"));
    assert_eq!(editor.leftover_dirs(), [] as [PathBuf; 0]);
}

#[test]
fn concurrent_write_becomes_sibling_and_can_be_merged() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, editor) = (cluster.api(0), ScriptedEditor::new(cluster.temp_dir()));
    let concurrent_write_script = |key: &str| {
        format!(
            "{} put {key} theirs --endpoint http://{}\necho ours > \"$1\"",
            env!("CARGO_BIN_EXE_mangrove"),
            api.address
        )
    };
    for key in ["there", "not-there"] {
        if key == "there" {
            run_cli(api, &["put", key, "old"]).expect_code(0);
        }
        let stderr = editor.edit(api, key, &concurrent_write_script(key)).expect_code(0).stderr;
        assert!(
            stderr.contains("another client") && stderr.contains(&format!("mangrove edit {key}")),
            "{stderr}"
        );
        assert_eq!(api.siblings(key).values, ["ours", "theirs"].map(str::to_owned).into());
    }
    // An unchanged draft is not written. A draft that still has conflict markers is not written either, but
    // is saved.
    editor.edit(api, "there", "grep -q '^<<<<<<< sibling 1 of 2' \"$1\"").expect_code(0);
    assert_eq!(editor.leftover_dirs().len(), 0);
    let partial_merge = editor.edit(api, "there", "sed -i.old 's/ours/merged/' \"$1\"; rm \"$1.old\"");
    let stderr = partial_merge.stderr.clone();
    assert_fails(partial_merge, 1, "<<<<<<<");
    let saved_file = editor.leftover_dirs().pop().unwrap().join("there");
    assert!(fs::read_to_string(&saved_file).unwrap().contains("merged"));
    assert_eq!(api.siblings("there").values.len(), 2);
    // The `mangrove put` command that the error suggests works as printed.
    fs::write(&saved_file, "merged").unwrap();
    let words: Vec<&str> = stderr.trim().split("mangrove put ").nth(1).unwrap().split(' ').collect();
    run_cli(api, &[&["put"], &words[..]].concat()).expect_code(0);
    assert_eq!((api.siblings("there").values.len(), api.get_text("there").as_deref()), (1, Some("merged")));

    editor.edit(api, "not-there", "grep -v '^[<=>]\\{7\\} ' \"$1\" > x; cat x > \"$1\"; rm x").expect_code(0);
    let text = api.get_text("not-there").unwrap();
    assert!(text == "ours\ntheirs" || text == "theirs\nours", "{text}");
}

#[test]
fn failed_edit_writes_nothing_and_keeps_draft() {
    let mut cluster = Cluster::start(1, FAST_REPAIR);
    let (api, editor) = (cluster.api(0), ScriptedEditor::new(cluster.temp_dir()));
    run_cli(api, &["put", "key", "old"]).expect_code(0);
    assert_fails(editor.edit(api, "key", "exit 3"), 1, "exit status: 3");
    let missing_editor =
        run(editor.command(api, "key", "").env("VISUAL", "no-such-editor"), WAIT_TIMEOUT).expect_code(1);
    assert!(
        missing_editor.stderr.lines().last().unwrap().contains("$EDITOR to use another one"),
        "{}",
        missing_editor.stderr
    );
    assert_eq!(editor.leftover_dirs().len(), 0);
    assert_fails(editor.edit(api, "key", "echo typed > \"$1\"; exit 1"), 1, "your text was saved");
    assert_eq!(fs::read_to_string(editor.leftover_dirs().pop().unwrap().join("key")).unwrap(), "typed\n");
    assert_eq!(api.get_text("key").as_deref(), Some("old"));
    fs::remove_dir_all(editor.leftover_dirs().pop().unwrap()).unwrap();

    // A binary value can be edited only with `--force`, and its bytes are preserved.
    let file = editor.dir.join("binary");
    fs::write(&file, b"\x00\xff").unwrap();
    run_cli(api, &["put", "binary", "--file", file.to_str().unwrap()]).expect_code(0);
    assert_fails(editor.edit(api, "binary", "exit 0"), 2, "--force");
    run(editor.command(api, "binary", "printf x >> \"$1\"").arg("--force"), WAIT_TIMEOUT).expect_code(0);
    assert_eq!(api.get("binary").body, b"\x00\xffx");

    // The node is killed while the editor is open.
    let stop_file = editor.dir.join("stopped");
    let mut edit_command = editor.command(
        api,
        "key",
        &format!("echo typed > \"$1\"; while ! test -e {}; do sleep 0.1; done", stop_file.display()),
    );
    let edit_thread = std::thread::spawn(move || run(&mut edit_command, WAIT_TIMEOUT));
    crate::support::wait_until("the editor is open", WAIT_TIMEOUT, || {
        if editor.leftover_dirs().is_empty() { Err("no file".to_owned()) } else { Ok(()) }
    });
    cluster.nodes[0].kill9();
    fs::write(&stop_file, "").unwrap();
    assert_fails(edit_thread.join().unwrap(), 1, "your text was saved");
    let mode = fs::metadata(editor.leftover_dirs().pop().unwrap()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

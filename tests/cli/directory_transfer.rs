//! Tests `import --dir` and `export --dir`, which convert between files and keys.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use crate::support::{
    Api, Cluster, FAST_REPAIR, PortBlock, assert_fails, mangrove, parse_json, random_bytes, run, run_cli,
};
use hyper::Method;
use walkdir::WalkDir;

/// Returns the contents of all files under a directory, keyed by relative path.
fn read_files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries =
        WalkDir::new(dir).into_iter().map(Result::unwrap).filter(|entry| entry.file_type().is_file());
    let name = |path: &Path| path.strip_prefix(dir).unwrap().to_str().unwrap().to_owned();
    entries.map(|entry| (name(entry.path()), fs::read(entry.path()).unwrap())).collect()
}

fn etags(api: Api) -> Vec<(String, String)> {
    let etag_of = |key: &String| api.get(key).header("etag").unwrap().to_owned();
    api.list_keys("").into_iter().map(|key| (key.clone(), etag_of(&key))).collect()
}

#[test]
fn directory_import_is_idempotent_and_reports_skipped_files() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, dir) = (cluster.api(0), cluster.temp_dir().join("etc"));
    fs::create_dir_all(dir.join("cm/..2026_01_02")).unwrap();
    fs::write(dir.join("a.txt"), "one").unwrap();
    // Reproduce the layout in which Kubernetes mounts a ConfigMap.
    fs::write(dir.join("cm/..2026_01_02/app.toml"), "x=1").unwrap();
    symlink("..2026_01_02", dir.join("cm/..data")).unwrap();
    symlink("..data/app.toml", dir.join("cm/app.toml")).unwrap();
    let import = |extra_args: &[&str]| {
        run_cli(api, &[&["import", "--dir", dir.to_str().unwrap()], extra_args].concat())
    };
    import(&[]).expect_code(0);
    assert_eq!(api.list_keys(""), ["a.txt", "cm/app.toml"]);
    assert_eq!(api.get_text("cm/app.toml").as_deref(), Some("x=1"));

    let (before, root) = (etags(api), api.view().unwrap().root);
    let second_import = import(&[]).expect_code(0).stdout_text();
    assert!(
        second_import.contains("imported 2 files")
            && second_import.contains("2 of them were already up to date"),
        "{second_import}"
    );
    assert_eq!((etags(api), api.view().unwrap().root), (before.clone(), root), "nothing may be written");
    // The import rewrites a value if it has an expiry or if its content differs from the file.
    assert!(
        api.send(Method::PUT, "/v1/kv/a.txt?ttl=1h", &[("content-type", "text/plain; charset=utf-8")], "one")
            .unwrap()
            .is_success()
    );
    fs::write(dir.join("cm/..2026_01_02/app.toml"), "x=2").unwrap();
    assert_eq!(parse_json(&import(&["--json"]).expect_code(0))["there"], 0);
    assert_eq!(
        (api.get("a.txt").header("mangrove-expires"), api.get_text("cm/app.toml").as_deref()),
        (None, Some("x=2"))
    );

    fs::write(dir.join("large"), random_bytes(1, 2 << 20)).unwrap();
    let partial = import(&[]).expect_code(3);
    assert!(
        partial.stdout_text().contains("larger than the node accepts")
            && partial.stderr.contains("1 file was skipped"),
        "{}",
        partial.stderr
    );
}

#[test]
fn directory_export_round_trips_and_rejects_path_traversal() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, temp_dir) = (cluster.api(0), cluster.temp_dir().to_owned());
    let (source, destination) = (temp_dir.join("from"), temp_dir.join("new/to"));
    fs::create_dir_all(source.join("b/c d")).unwrap();
    for (name, value) in [("a", &b"1"[..]), ("b/empty", b""), ("b/c d/%2F \u{fc}", b"\0\xff\r\n")] {
        fs::write(source.join(name), value).unwrap();
    }
    let transfer = |command: &str, dir: &Path| {
        let dir = dir.to_str().unwrap();
        run_cli(api, &[command, "--dir", dir, "--prefix", "in/"])
    };
    transfer("import", &source).expect_code(0);
    api.put("other", "x");
    transfer("export", &destination).expect_code(0);
    assert_eq!(read_files(&destination), read_files(&source));
    assert!(
        transfer("export", &destination)
            .expect_code(0)
            .stdout_text()
            .contains("3 of them were already up to date")
    );

    // The `?key=` form bypasses URL path normalization, so it can create keys that are unsafe as file paths.
    for key in ["in/../outside", "in//etc/x", "in/a/b", "in/"] {
        assert!(api.send(Method::PUT, &format!("/v1/kv?key={key}"), &[], "hostile").unwrap().is_success());
    }
    fs::write(destination.join("a"), "changed by hand").unwrap();
    let partial = transfer("export", &destination).expect_code(3);
    assert!(partial.stderr.contains("4 keys were skipped"), "{}", partial.stderr);
    assert!(
        partial.stdout_text().contains("in/../outside")
            && partial.stdout_text().contains("its path conflicts with"),
        "{}",
        partial.stdout_text()
    );
    assert_eq!(read_files(&destination), read_files(&source));
    assert_eq!(fs::read_dir(temp_dir.join("new")).unwrap().count(), 1);
}

/// An import waits 30 seconds for a node that disappears midway, but must not wait for a node that was never
/// reachable.
#[test]
fn upload_fails_fast_when_no_node_is_running() {
    let (temp_dir, mut ports) = (tempfile::tempdir().unwrap(), PortBlock::reserve());
    let (unused_address, lines) = (ports.next_address().to_string(), temp_dir.path().join("lines"));
    fs::write(&lines, "{\"op\":\"put\",\"key\":\"a\",\"text\":\"1\"}\n").unwrap();
    let (dir, lines) = (temp_dir.path().to_str().unwrap(), lines.to_str().unwrap());
    for upload in
        [&["import", "--dir", dir][..], &["import", lines], &["batch", lines], &["put", "a", "--file", lines]]
    {
        let mut command = mangrove();
        command.args(upload).args(["--endpoint", &unused_address]);
        // A command that went through its retries would take more than 28 seconds.
        assert_fails(run(&mut command, Duration::from_secs(20)), 1, "is a node running?");
    }
}

#[test]
fn directory_import_previews_excludes_and_prunes() {
    let (cluster, dir) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    let (api, dir) = (cluster.api(0), dir.path());
    let import = |prefix, extra: &[&str]| {
        let arguments = ["import", "--dir", dir.to_str().unwrap(), "--delete-added", "--exclude", "*.bak"];
        run_cli(api, &[&arguments, &["--prefix", prefix][..], extra].concat())
    };
    let before = ["p/gone", "p/link/x", "p/old.bak", "p/same", "p2/other"];
    before.iter().for_each(|key| drop(api.put(key, "v")));
    assert_fails(import("p/", &["--yes"]), 2, "has no files");
    ["new", "new.bak", "same"].iter().for_each(|name| fs::write(dir.join(name), "v").unwrap());
    symlink("elsewhere", dir.join("link")).unwrap();
    assert_fails(import("p", &["--yes"]), 2, "unrelated keys");
    assert_fails(import("", &["--yes"]), 2, "unrelated keys");
    assert_fails(import("p/", &[]), 2, "this deletes 1 key");
    assert_eq!(
        parse_json(&import("p/", &["--dry-run", "--json"]).expect_code(3))["changes"],
        serde_json::json!([{"key": "p/new", "change": "written"}, {"key": "p/gone", "change": "deleted"}])
    );
    assert_eq!(api.list_keys(""), before);
    import("p/", &["--yes"]).expect_code(3);
    assert_eq!(api.list_keys(""), ["p/link/x", "p/new", "p/old.bak", "p/same", "p2/other"]);

    // A renamed file keeps its old key while the node refuses the new one.
    fs::remove_file(dir.join("same")).unwrap();
    fs::write(dir.join("renamed"), vec![0; (1 << 20) + 1]).unwrap();
    assert!(import("p/", &["--yes"]).expect_code(3).stderr.contains("deletes nothing"));
    assert_eq!(api.list_keys("p/s"), ["p/same"]);
    import("p/", &["--yes", "--exclude", "renamed"]).expect_code(3);
    assert!(api.list_keys("p/s").is_empty());
}

#[test]
fn transfers_warn_about_git_and_mistyped_prefixes() {
    let (cluster, dir) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    fs::create_dir(dir.path().join(".git")).unwrap();
    [".git/config", "a.conf"].iter().for_each(|name| fs::write(dir.path().join(name), "v").unwrap());
    let transfer = |arguments: &[&str], code| {
        run_cli(cluster.api(0), &[arguments, &["--dir", dir.path().to_str().unwrap()]].concat())
            .expect_code(code)
            .stderr
    };
    assert!(!transfer(&["import", "--prefix", "site/", "--exclude", ".git"], 0).contains("warning"));
    assert_eq!(cluster.api(0).list_keys(""), ["site/a.conf"]);
    for (command, prefix, code, expected) in [
        ("export", "site", 3, "--prefix site/?"),
        ("export", "typo/", 0, "no key starts with typo/"),
        ("import", "site/", 0, "--exclude .git"),
        ("import", "site", 0, "does not end with a slash"),
    ] {
        let stderr = transfer(&[command, "--prefix", prefix], code);
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn export_deletes_only_visible_files_without_a_key_and_only_if_confirmed() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, dir) = (cluster.api(0), cluster.temp_dir().join(".copy"));
    let export =
        |flags: &[&str]| run_cli(api, &[&["export", "--dir", dir.to_str().unwrap()], flags].concat());
    api.put("web/a", "1");
    api.put("db/b", "2");
    export(&["--delete"]).expect_code(0);
    fs::create_dir(dir.join(".git")).unwrap();
    fs::write(dir.join(".git/HEAD"), "mine").unwrap();
    symlink(".git", dir.join("link")).unwrap();
    api.delete("db/b");
    export(&[]).expect_code(0);
    assert_fails(export(&["--delete"]), 2, "1 file without a key");
    assert_eq!(parse_json(&export(&["--delete", "--yes", "--json"]).expect_code(0))["deleted"], 1);
    assert_eq!(Vec::from_iter(read_files(&dir).into_keys()), [".git/HEAD", "web/a"]);
    assert!(dir.join("link").exists() && !dir.join("db").exists());
}

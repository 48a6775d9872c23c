//! Tests `import --restore`, which undoes the writes and deletes made since an export.

use crate::support::{Api, Cluster, CommandOutput, FAST_REPAIR, assert_fails, parse_json, run_cli};
use hyper::Method;

fn all_values(api: Api) -> Vec<(String, Option<String>)> {
    api.list_keys("").into_iter().map(|key| (key.clone(), api.get_text(&key))).collect()
}

fn etags(api: Api) -> Vec<String> {
    api.list_keys("").iter().map(|key| api.get(key).header("etag").unwrap().to_owned()).collect()
}

/// Converts keys and values to the form that `all_values` returns.
fn pairs(pairs: [(&str, &str); 6]) -> Vec<(String, Option<String>)> {
    pairs.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))).into()
}

#[test]
fn import_restore_resets_prefix_to_exported_state() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, temp_dir) = (cluster.api(0), cluster.temp_dir().to_owned());
    for key in ["app/a", "app/b", "app/c", "app/d", "other"] {
        api.put(key, "good");
    }
    let (full_export, prefix_export) = (temp_dir.join("last-night"), temp_dir.join("of-app"));
    let (full_export, prefix_export) = (full_export.to_str().unwrap(), prefix_export.to_str().unwrap());
    run_cli(api, &["export", full_export]).expect_code(0);
    run_cli(api, &["export", prefix_export, "--prefix", "app/"]).expect_code(0);
    api.put("app/a", "bad");
    api.delete("app/b");
    assert!(api.send(Method::PUT, "/v1/kv/app/d?add=true", &[], "beside").unwrap().is_success());
    for key in ["app/new", "other", "other-new"] {
        api.put(key, "since");
    }
    let original_etag = api.get("app/c").header("etag").unwrap().to_owned();

    // Without `--restore`, nothing is undone. Only the keys with the given prefix are processed.
    let report =
        parse_json(&run_cli(api, &["import", full_export, "--prefix", "app/", "--json"]).expect_code(0));
    assert_eq!(
        (&report["entries"], &report["newer"], &report["deleted"]),
        (&4.into(), &1.into(), &1.into()),
        "{report}"
    );
    assert_eq!(api.get_text("app/a").as_deref(), Some("bad"));
    assert_fails(
        run_cli(api, &["import", prefix_export, "--prefix", "etc/"]),
        2,
        "none of them begins with etc/",
    );

    let restore = |extra_args: &[&str]| -> CommandOutput {
        run_cli(
            api,
            &[&["import", full_export, "--restore", "--prefix", "app/", "--delete-added"], extra_args]
                .concat(),
        )
    };
    let (before, dry_run) = (all_values(api), restore(&["--dry-run"]).expect_code(0).stdout_text());
    let has_line = |line: &str| {
        dry_run.lines().any(|printed| printed.split_whitespace().collect::<Vec<_>>().join(" ") == line)
    };
    for line in [
        "app/a restored: overwrites a newer value",
        "app/b brought back: deleted since the export",
        "app/d restored: overwrites a newer value",
        "app/new deleted: added since the export",
        "4 values processed (4 keys), 3 to be written, 1 already present",
    ] {
        assert!(has_line(line), "{line}: {dry_run}");
    }
    assert_fails(restore(&[]), 2, "writes 2 values over newer ones, brings back 1 value");
    assert_eq!(all_values(api), before, "nothing may change without confirmation");

    let report = parse_json(&restore(&["--yes", "--json"]).expect_code(0));
    let counts = [("restored", 2), ("brought_back", 1), ("there", 1), ("deleted_added", 1), ("total", 4)];
    for (name, count) in counts {
        assert_eq!(report[name], count, "{name}: {report}");
    }
    let expected = pairs([
        ("app/a", "good"),
        ("app/b", "good"),
        ("app/c", "good"),
        ("app/d", "good"),
        ("other", "since"),
        ("other-new", "since"),
    ]);
    assert_eq!(all_values(api), expected);
    assert_eq!(api.siblings("app/d").values.len(), 1);
    assert_eq!(
        api.get("app/c").header("etag"),
        Some(original_etag.as_str()),
        "an unchanged key must not be rewritten"
    );

    // A second restore changes nothing and needs no confirmation. The same is true for an export of only that
    // prefix.
    let before = etags(api);
    restore(&[]).expect_code(0);
    run_cli(api, &["import", prefix_export, "--bring-back", "--delete-added"]).expect_code(2);
    run_cli(api, &["import", prefix_export, "--restore", "--delete-added"]).expect_code(0);
    assert_eq!(etags(api), before);
}

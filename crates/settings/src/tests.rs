//! Tests that load settings from flags, environment variables and files.

use std::ffi::{OsStr, OsString};
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use storage::EngineKind;
use transport::secret::Secret;

use super::*;

fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn write_config(dir: &Path, text: &str) -> PathBuf {
    let path = dir.join("mangrove.toml");
    std::fs::write(&path, text).unwrap();
    path
}

fn load_error(flags: &SettingFlags, variables: &[(&str, &str)]) -> String {
    load(flags, environment(variables), None).unwrap_err().to_string()
}

fn load_toml(text: &str) -> Result<Settings, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = write_config(dir.path(), text);
    let loaded = load(&SettingFlags::default(), [], Some(&path));
    loaded
        .map(|loaded| loaded.settings)
        .map_err(|error| error.to_string().replace(&path.display().to_string(), "mangrove.toml"))
}

fn toml_error(text: &str) -> String {
    load_toml(text).unwrap_err()
}

#[test]
fn defaults_are_valid_and_use_loopback() {
    let loaded = load(&SettingFlags::default(), [], None).unwrap();
    assert!(loaded.warnings.is_empty());
    let settings = loaded.settings;
    assert_eq!(settings, Settings::default());
    assert_eq!(settings.http.to_string(), "127.0.0.1:7710");
    assert_eq!(settings.gossip.to_string(), "127.0.0.1:7711");
    // `forget_deletes` enables the garbage collection of tombstones.
    assert_eq!((settings.durability, settings.forget_deletes), (Durability::Fsync, true));
}

#[test]
fn formatted_settings_round_trip() {
    for setting in table::all().filter(|setting| !setting.is_secret()) {
        let example = setting.implicit_default.map(|implicit| implicit.example.to_owned());
        let value = setting.default_value().or(example).unwrap();
        let mut settings = Settings::default();
        assert!((setting.parse)(&mut settings, &value).is_some(), "{} = {value}", setting.key);
        assert_eq!((setting.format)(&settings), Some(value), "{}", setting.key);
        // A setting has either a list of choices or a description of its accepted values, but not both.
        assert_ne!(setting.choices().is_empty(), setting.expected.is_empty(), "{}", setting.key);
        for choice in setting.choices() {
            assert!((setting.parse)(&mut settings, choice).is_some(), "{} = {choice}", setting.key);
            assert_eq!((setting.format)(&settings).as_deref(), Some(choice), "{}", setting.key);
        }
        // Only a path accepts arbitrary text.
        assert!((setting.parse)(&mut settings, "a b/\u{e9}:").is_none() || setting.is_path());
    }
}

#[test]
fn enforces_documented_ranges() {
    for (key, valid, invalid) in [
        ("value_bytes_max", ["1", "16MiB"], ["0", "16777217"]),
        ("connections_max", ["1", "1000000"], ["0", "1000001"]),
        // This setting is the idle timeout of a connection.
        ("connections_idle_max", ["20s", "1h"], ["19s", "61m"]),
        ("requests_max", ["1", "65536"], ["0", "65537"]),
        ("body_memory_max", ["72MiB", "1024GiB"], ["71MiB", "1025GiB"]),
        ("response_memory_max", ["32MiB", "1024GiB"], ["31MiB", "1025GiB"]),
        ("cache_memory", ["8MiB", "1024GiB"], ["7MiB", "1025GiB"]),
        ("start_wait", ["0s", "1y"], ["1y 1s", "1"]),
        ("fanout", ["1", "64"], ["0", "65"]),
        ("repair_interval", ["10ms", "1h"], ["9ms", "61m"]),
        ("repair_max_bytes_per_second", ["128KiB", "9GiB"], ["131071", "0"]),
        ("scrub_bytes_per_second", ["64KiB", "0"], ["65535", "1"]),
        // This setting is how long a garbage-collected tombstone stays on disk.
        ("forget_grace", ["6m", "7d"], ["5m", "8d"]),
        ("transport_delay", ["0s", "5s"], ["5001ms", "1"]),
    ] {
        let setting = setting::Setting::find(key).unwrap();
        let accepts = |text: &str| (setting.parse)(&mut Settings::default(), text).is_some();
        assert!(valid.into_iter().all(accepts), "{key}");
        assert!(!invalid.into_iter().any(accepts), "{key}");
    }
}

#[test]
fn sample_file_lists_every_setting_at_its_default() {
    let file = setting::sample_file();
    assert_eq!(load_toml(&file).unwrap(), Settings::default(), "every line is commented out");
    let lines = file.lines().map(|line| match line.strip_prefix('#') {
        Some(setting) if !setting.starts_with(' ') && !setting.is_empty() => setting,
        _ => line,
    });
    // The examples for a follower contradict those for a member, so each set is loaded separately.
    let is_for_followers = |line: &&str| {
        let setting = line.split_once(" = ").and_then(|(key, _)| setting::Setting::find(key));
        setting.is_some_and(|setting| setting.group == setting::SettingGroup::Followers)
    };
    let (follower_lines, member_lines): (Vec<_>, Vec<_>) = lines.partition(is_for_followers);
    let follower = load_toml(&follower_lines.join("\n")).unwrap();
    assert_eq!((follower.follow.len(), follower.follower_slots()), (2, 16));
    assert_eq!(follower.follow_heartbeat, Settings::default().follow_heartbeat);
    let uncommented = member_lines.join("\n");
    let mut settings = load_toml(&uncommented).unwrap_or_else(|error| panic!("{error}\n{uncommented}"));
    // These settings have no literal default, so the file shows an example value.
    assert_eq!((settings.name.as_str(), settings.join.len()), ("n1", 2));
    assert_eq!(settings.advertise.take().as_deref(), Some("10.0.0.1:7711"));
    assert_eq!(settings.zone.take().unwrap().as_str(), "eu-west");
    let Settings { secret_file, http_cert, http_key, http_client_ca, tls_cert, tls_key, tls_ca, .. } =
        &mut settings;
    for file in [secret_file, http_cert, http_key, http_client_ca, tls_cert, tls_key, tls_ca] {
        assert!(file.take().is_some_and(|file| file.starts_with("/etc/mangrove")));
    }
    // `connections_each_max` is the limit per client address.
    let Settings { connections_max, connections_each_max, watches_max, .. } = &mut settings;
    for limit in [connections_max, connections_each_max, watches_max] {
        assert!(limit.take().is_some());
    }
    assert_eq!(settings.engine.take(), Some(EngineKind::Sled));
    assert_eq!(settings.redis_db0_prefix.take().as_deref(), Some("redis/0/"));
    assert_eq!(std::mem::take(&mut settings.history_prefix), [b"flags/"]);
    assert_eq!(std::mem::take(&mut settings.catalogue_prefix), [b"services/"]);
    // The node rejects new values when the free disk space is below `disk_kept_free`.
    assert_eq!(settings.disk_kept_free.take(), Some(256 << 20));
    assert_eq!(settings.otlp_endpoint.take().as_deref(), Some("http://127.0.0.1:4318"));
    // `http_names` lists the host names by which clients reach this node.
    assert_eq!(std::mem::take(&mut settings.http_names), ["store.example"]);
    assert_eq!(settings.repair_max_bytes_per_second.take().map(NonZeroU64::get), Some(8 << 20));
    let default = Settings::default();
    (settings.name, settings.join) = (NodeName::from_local_hostname(), Vec::new());
    (settings.cache_memory, settings.body_memory_max) = (default.cache_memory, default.body_memory_max);
    settings.response_memory_max = default.response_memory_max;
    assert_eq!(settings, default);
    assert!(file.lines().all(|line| line.chars().count() <= 110), "{file}");
}

#[test]
fn flags_override_environment_which_overrides_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_config(
        dir.path(),
        "name = 'file'\nfanout = 0x5\nrepair_interval = '2s'\nrumors = false\nvalue_bytes_max = '64KiB'\njoin = ['a', 'b:1']\n",
    );
    let flags = SettingFlags::from_pairs(&[("name", "flag")]);
    let variables =
        environment(&[("MANGROVE_NAME", "variable"), ("MANGROVE_DURABILITY", "interval"), ("HOME", "/")]);
    let loaded = load(&flags, variables, Some(&path)).unwrap();
    let settings = &loaded.settings;
    assert_eq!((settings.name.as_str(), settings.fanout), ("flag", 5));
    assert_eq!(
        (settings.repair_interval, settings.durability),
        (Duration::from_secs(2), Durability::Interval)
    );
    assert_eq!((settings.value_bytes_max, settings.rumors), (65_536, false));
    assert_eq!(settings.join, ["a:7711", "b:1"]);
    let source = |key| loaded.source_of(setting::Setting::find(key).unwrap()).map(ToString::to_string);
    assert_eq!(source("name").as_deref(), Some("--name"));
    assert_eq!(source("durability").as_deref(), Some("MANGROVE_DURABILITY"));
    assert_eq!(source("fanout"), Some(format!("{}:2:1", path.display())));
    assert_eq!(source("http"), None);
}

#[test]
fn parses_seeds_and_founding_policy_from_environment() {
    // The `found` setting controls whether the node may found (create) a new cluster.
    let variables = environment(&[("MANGROVE_JOIN", "a:7711, b:7711,"), ("MANGROVE_FOUND", "true")]);
    let settings = load(&SettingFlags::default(), variables, None).unwrap().settings;
    assert_eq!(settings.join, ["a:7711", "b:7711"]);
    assert_eq!(settings.found, FoundingPolicy::On);
    let variables = environment(&[("MANGROVE_FOUND", "together")]);
    assert_eq!(
        load(&SettingFlags::default(), variables, None).unwrap().settings.found,
        FoundingPolicy::Together
    );
}

#[test]
fn only_seed_lets_a_node_found_a_cluster_only_if_it_has_no_other_seed() {
    for (join, can_found) in [("n1", true), ("n1:7711", true), ("n2", false), ("n1,n2", false)] {
        let variables =
            [("MANGROVE_FOUND", "only-seed"), ("MANGROVE_ADVERTISE", "n1"), ("MANGROVE_JOIN", join)];
        let settings = load(&SettingFlags::default(), environment(&variables), None).unwrap().settings;
        assert_eq!(settings.can_found(), can_found, "{join}");
    }
}

#[test]
fn file_errors_include_line_and_column() {
    for (text, expected) in [
        (
            "\nrepair-interval = '1s'",
            r#""repair-interval" in mangrove.toml:2:1 is not a setting; did you mean "repair_interval"?"#,
        ),
        (
            "[node]\nname = 'a'",
            r#""node" in mangrove.toml:1:2 is a table, but all settings are top-level keys: remove the table header"#,
        ),
        (
            "fanout = 3\n  name = ['a']",
            "name in mangrove.toml:2:3 has the wrong type: expected a single value",
        ),
        (
            "join = [7711]",
            "join in mangrove.toml:1:1 has the wrong type: expected a list or a comma-separated string",
        ),
        (
            "durability = 'never'",
            r#"durability in mangrove.toml:1:1 is "never", but it must be fsync or interval"#,
        ),
    ] {
        assert_eq!(toml_error(text), expected);
    }
    assert!(toml_error("colour = 'green'").contains("the settings are data_dir, http, "));
    for (text, location) in
        [("fanout = 3\nname = ", "mangrove.toml:2:"), ("name = 'a'\nname = 'b'", "mangrove.toml:2:1 ")]
    {
        let message = toml_error(text);
        assert!(
            message.starts_with(location) && message.contains("is not valid TOML") && !message.contains('\n'),
            "{message}"
        );
    }
    assert!(toml_error(&"#".repeat((1 << 20) + 1)).contains("longer than 1 MiB"));
}

#[test]
fn accepts_bom_crlf_and_utf16() {
    let dir = tempfile::tempdir().unwrap();
    let text = "\u{feff}# web cluster\r\nname = 'a'\r\nfanout = 5\r\n\r\n";
    let path = dir.path().join("mangrove.toml");
    let load_bytes = |bytes: Vec<u8>| {
        std::fs::write(&path, bytes).unwrap();
        load(&SettingFlags::default(), [], Some(&path))
            .map(|loaded| loaded.settings)
            .map_err(|error| error.to_string())
    };
    for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let settings = load_bytes(bytes).unwrap();
        assert_eq!((settings.name.as_str(), settings.fanout), ("a", 5));
    }
    let message = load_bytes(b"name = 'a'\n# caf\xe9\n".to_vec()).unwrap_err();
    assert!(message.contains("line 2 is not valid UTF-8"), "{message}");
    // An environment file can leave a BOM before its first variable and a carriage return after each
    // value.
    let variables = environment(&[("\u{feff}MANGROVE_NAME", "b\r"), ("MANGROVE_FANOUT", "\u{feff}6")]);
    let loaded = load(&SettingFlags::default(), variables, None).unwrap();
    assert_eq!((loaded.settings.name.as_str(), loaded.settings.fanout, loaded.warnings.len()), ("b", 6, 0));
}

#[test]
fn error_for_invalid_value_includes_source_and_expected_format() {
    assert_eq!(
        load_error(&SettingFlags::from_pairs(&[("repair_interval", "10")]), &[]),
        "--repair-interval is \"10\", but it must be a duration from 10ms to 1h, with its unit"
    );
    assert_eq!(
        load_error(&SettingFlags::default(), &[("MANGROVE_VALUE_BYTES_MAX", "17MiB")]),
        "MANGROVE_VALUE_BYTES_MAX is \"17MiB\", but it must be a size from 1 byte to 16MiB, like 65536, 64KiB or 1MiB"
    );
    assert_eq!(
        load_error(&SettingFlags::default(), &[("MANGROVE_REPAIR_METHOD", "guess")]),
        "MANGROVE_REPAIR_METHOD is \"guess\", but it must be auto, tree or sketch"
    );
    let non_utf8 = [("MANGROVE_DATA_DIR".into(), OsStr::from_bytes(b"/d\xff").to_owned())];
    let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
    assert!(message.contains("MANGROVE_DATA_DIR") && message.contains("not valid UTF-8"), "{message}");
}

#[test]
fn path_settings_strip_quotes_expand_tilde_and_reject_shell_variables() {
    let home = std::env::home_dir().unwrap();
    let (quoted, home_relative) = (("MANGROVE_DATA_DIR", "\"/srv/x\""), ("MANGROVE_SECRET_FILE", "~/secret"));
    let settings =
        load(&SettingFlags::default(), environment(&[quoted, home_relative]), None).unwrap().settings;
    assert_eq!((settings.data_dir, settings.secret_file), ("/srv/x".into(), Some(home.join("secret"))));
    assert_eq!(load_toml("data_dir = '~/x'").unwrap().data_dir, home.join("x"));
    for setting in table::all().filter(|setting| setting.is_path()) {
        let message = load_error(&SettingFlags::default(), &[(setting.env_var().as_str(), "$HOME/x")]);
        assert!(
            message.starts_with(&setting.env_var())
                && message.contains("'$NAME' and an unpaired quote are not"),
            "{message}"
        );
    }
    // A flag has already been expanded by the shell, so its `$` is literal.
    let flags = SettingFlags::from_pairs(&[("data_dir", "/srv/Foo$Bar")]);
    assert_eq!(load(&flags, environment(&[]), None).unwrap().settings.data_dir, Path::new("/srv/Foo$Bar"));
}

#[test]
fn memory_for_bodies_is_the_default_for_responses_only_if_it_is_set() {
    let response_memory = |text| load_toml(text).unwrap().response_memory_max;
    assert_eq!(response_memory("body_memory_max = '1GiB'"), 1 << 30);
    assert_eq!(response_memory("body_memory_max = '1GiB'\nresponse_memory_max = '32MiB'"), 32 << 20);
    assert_eq!(response_memory(""), Settings::default().response_memory_max);
}

#[test]
fn loads_http_settings_without_validating_other_settings() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_config(dir.path(), "http = '0.0.0.0:1'\nhttp_cert = '/c'\n");
    // These settings would fail a full validation: `http_key` is missing, for example. That is not an error
    // here, because the running node may have received the missing settings as flags.
    let result = load_http_settings(
        environment(&[("MANGROVE_HTTP", "10.0.0.1:2"), ("MANGROVE_FANOUT", "x")]),
        Some(&path),
    );
    let settings = result.unwrap();
    assert_eq!((settings.http.to_string().as_str(), settings.http_cert), ("10.0.0.1:2", Some("/c".into())));
    assert!(load_http_settings(environment(&[("MANGROVE_HTTP", "x")]), None).is_err());
}

#[test]
fn error_for_missing_file_includes_path() {
    let error = load(&SettingFlags::default(), [], Some(Path::new("/no/such.toml"))).unwrap_err().to_string();
    assert!(error.starts_with("the settings file /no/such.toml cannot be read"), "{error}");
}

#[test]
fn non_loopback_address_requires_auth_and_advertised_host() {
    let wildcard_gossip = ("gossip", "0.0.0.0:7711");
    assert_eq!(
        load_error(&SettingFlags::from_pairs(&[wildcard_gossip]), &[]),
        "--gossip is 0.0.0.0:7711, which other machines can reach, and anyone could join the cluster: set a \
         cluster secret with --secret-file (mangrove secret new FILE creates one), choose a loopback address like \
         127.0.0.1:7711, or add --insecure if the network is private"
    );
    let (secret, advertise) = (("secret_file", "/s"), ("advertise", "n1"));
    load(&SettingFlags::from_pairs(&[wildcard_gossip, secret, advertise]), [], None).unwrap();
    let message = load_error(&SettingFlags::from_pairs(&[("http", "0.0.0.0:7710"), secret]), &[]);
    assert!(
        message.starts_with("--http")
            && message.contains("anyone could read and write")
            && message.contains("--require-token"),
        "{message}"
    );
    let insecure = ("insecure", "on");
    assert_eq!(
        load_error(&SettingFlags::from_pairs(&[wildcard_gossip, insecure]), &[]),
        "--gossip is 0.0.0.0:7711, which other nodes cannot connect to: add --advertise HOST:7711 with the \
         host name or address that they should use"
    );
    let complete_flags =
        SettingFlags::from_pairs(&[wildcard_gossip, insecure, ("http", "0.0.0.0:7710"), ("advertise", "n1")]);
    let settings = load(&complete_flags, [], None).unwrap().settings;
    assert_eq!(settings.advertised_gossip_address(settings.gossip), "n1:7711");
    assert_eq!(settings.advertised_http_address(settings.http, settings.gossip), "n1:7710");
}

#[test]
fn rejects_same_port_for_http_and_gossip() {
    let flags = SettingFlags::from_pairs(&[("http", "127.0.0.1:7711")]);
    assert!(load_error(&flags, &[]).starts_with("HTTP and gossip cannot both listen on port 7711"));
}

#[test]
fn warns_about_a_cache_that_exceeds_the_available_memory() {
    let warnings = |size| {
        let variables = environment(&[("MANGROVE_CACHE_MEMORY", size)]);
        load(&SettingFlags::default(), variables, None).unwrap().warnings
    };
    assert!(warnings("8MiB").is_empty());
    let exceeds_limit = memory::memory_limit().is_some_and(|limit| limit < 1 << 40);
    assert_eq!(warnings("1024GiB").concat().starts_with("cache_memory exceeds"), exceeds_limit);
}

#[test]
fn warns_about_unknown_variables() {
    let variables = environment(&[
        ("MANGROVE_FANOUTT", "3"),
        ("MANGROVE_CLIENT_SERVICE_HOST", "10.0.0.9"),
        ("MANGROVE_CLIENT_SERVICE_PORT_HTTP", "7710"),
        ("MANGROVE_CLIENT_PORT", "tcp://10.0.0.9:7710"),
        ("MANGROVE_CLIENT_PORT_7710_TCP_ADDR", "10.0.0.9"),
        ("MANGROVE_CLIENT_OTHER", "x"),
        ("MANGROVE_PORT_7710_TCP", "tcp://10.0.0.9:7710"),
        ("MANGROVE_LOG", "x"),
        ("MANGROVE_COMMIT", "x"),
        ("MANGROVE_fanout", "x"),
    ]);
    assert_eq!(
        load(&SettingFlags::default(), variables, None).unwrap().warnings,
        [
            "MANGROVE_FANOUTT is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
            "MANGROVE_fanout is not a setting and was ignored; did you mean MANGROVE_FANOUT?",
            "ignored variables that are not settings: MANGROVE_CLIENT_OTHER, MANGROVE_PORT_7710_TCP (container platforms set \
             variables that begin with the name of a service)"
        ]
    );
}

#[test]
fn secret_comes_only_from_environment_and_is_never_printed() {
    let text = Secret::random().encode();
    let loaded = load(&SettingFlags::default(), environment(&[("MANGROVE_SECRET", &text)]), None).unwrap();
    let setting = setting::Setting::find("secret").unwrap();
    assert_eq!((setting.format)(&loaded.settings).as_deref(), Some("(hidden)"));
    assert!(loaded.settings.has_secret() && !format!("{:?}", loaded.settings).contains(&text));
    let truncated = &text[..60];
    let message = load_error(&SettingFlags::default(), &[("MANGROVE_SECRET", truncated)]);
    assert!(
        message.starts_with("MANGROVE_SECRET is set to a value that is not shown")
            && !message.contains(truncated),
        "{message}"
    );
    let bytes = [text.as_bytes(), b"\xff"].concat();
    let non_utf8 = [("MANGROVE_SECRET".into(), OsStr::from_bytes(&bytes).to_owned())];
    let message = load(&SettingFlags::default(), non_utf8, None).unwrap_err().to_string();
    assert!(message.contains("not valid UTF-8") && !message.contains(&text), "{message}");
    for path in [text.clone(), format!("/etc/{text}"), format!("# web cluster\n{text}\n")] {
        let message = load_error(&SettingFlags::from_pairs(&[("secret_file", &path)]), &[]);
        assert!(
            message.starts_with("--secret-file must be the path of a file") && !message.contains(&text),
            "{message}"
        );
    }
    let message = toml_error(&format!("secret = '{text}'"));
    assert!(message.contains("secret_file") && !message.contains(&text), "{message}");
    let message =
        load_error(&SettingFlags::from_pairs(&[("secret_file", "/s")]), &[("MANGROVE_SECRET", &text)]);
    assert!(message.contains("MANGROVE_SECRET and --secret-file both"), "{message}");
}

#[test]
fn custom_certificates_require_all_files_and_secret() {
    let message = load_error(&SettingFlags::from_pairs(&[("tls_cert", "/c"), ("secret_file", "/s")]), &[]);
    assert!(message.contains("must be set together"), "{message}");
    let tls_flags = [("tls_cert", "/c"), ("tls_key", "/k"), ("tls_ca", "/a")];
    assert!(load_error(&SettingFlags::from_pairs(&tls_flags), &[]).contains("--secret-file"));
    let complete_flags: Vec<_> = tls_flags.into_iter().chain([("secret_file", "/s")]).collect();
    load(&SettingFlags::from_pairs(&complete_flags), [], None).unwrap();
}

#[test]
fn rejoin_is_refused_if_the_node_could_not_join_again_safely() {
    let (rejoin, join) = (("MANGROVE_REJOIN", "on"), ("MANGROVE_JOIN", "n2"));
    for (variables, expected) in [
        (&[rejoin][..], "add --join"),
        (&[rejoin, join, ("MANGROVE_ADVERTISE", "n2:7711")], "add --join with the other members"),
        (&[rejoin, join, ("MANGROVE_FOUND", "on")], "MANGROVE_FOUND could then found a second cluster"),
        (&[rejoin, join, ("MANGROVE_REQUIRE_DATA", "on")], "MANGROVE_REQUIRE_DATA forbids that"),
    ] {
        let message = load_error(&SettingFlags::default(), variables);
        assert!(message.starts_with("MANGROVE_REJOIN") && message.contains(expected), "{message}");
    }
}

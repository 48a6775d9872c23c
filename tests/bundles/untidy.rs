//! Tests sources and applications that have caches, private keys, links and many files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;

use super::setup::{Agent, publish, run_bundle, write_source};
use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, run};

fn start() -> (Cluster, Agent) {
    let cluster = Cluster::start(1, &[]);
    let agent = Agent::new(cluster.temp_dir(), "shop", &cluster.nodes[0].url());
    (cluster, agent)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn run_once_under(wrapper: &[&str], agent: &Agent) -> CommandOutput {
    let (inner, mut command) = (agent.command(), Command::new("env"));
    command.args(wrapper).arg(inner.get_program()).args(inner.get_args()).arg("--once");
    run(command.envs(agent.variables.clone()), 4 * WAIT_TIMEOUT)
}

#[test]
fn additions_and_unsafe_modes_are_undone_without_a_reload() {
    let (cluster, agent) = start();
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    let path = |name| agent.path("web/current").join(name);
    let original = mode(&path("version"));
    for name in ["bin/__pycache__/run.pyc", "cache", "..data/cache"] {
        write(&path(name), "");
    }
    set_mode(&path("version"), 0o666);
    set_mode(&path("one.conf"), 0);
    agent.run_once().expect_code(0);
    agent.assert_files("one");
    assert_eq!(agent.loads(), ["one"]);
    assert_eq!(["version", "one.conf"].map(|name| mode(&path(name))), [original; 2]);
}

#[test]
fn repair_names_the_file_and_repeats_the_check_whose_colours_are_dropped() {
    let (cluster, mut agent) = start();
    agent.flags.retain(|flag| !flag.starts_with("--check"));
    agent.flags.push(r"--check=printf '\033[31mred\033[0m '; chmod 640 one.conf".into());
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    write(&agent.path("web/current/bin/run"), "edited");
    assert!(agent.run_once().expect_code(0).stderr.contains("\"bin/run\" was changed"));
    assert_eq!(mode(&agent.path("web/current/one.conf")), 0o640);
    publish(cluster.api(0), "two", &[]).expect_code(0);
    assert!(agent.run_once().expect_code(1).stderr.contains("): red chmod"));
}

#[test]
fn old_version_that_cannot_be_removed_blocks_nothing() {
    let (cluster, agent) = start();
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    write(&agent.path("web/current/bin/cache/file"), "");
    let (cache, mut log) = (agent.path("web/current/bin/cache").canonicalize().unwrap(), String::new());
    set_mode(&cache, 0o555);
    let is_root = chown(&cache, Some(0), None).is_ok();
    let wrapper: &[&str] =
        if is_root { &["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override"] } else { &[] };
    for version in ["two", "three", "four"] {
        publish(cluster.api(0), version, &[]).expect_code(0);
        log += &run_once_under(wrapper, &agent).expect_code(0).stderr;
    }
    set_mode(&cache, 0o755);
    assert!(log.contains("cannot remove"), "{log}");
    assert_eq!(agent.loads(), ["one", "two", "three", "four"]);
}

#[test]
fn private_file_stays_private_by_default_and_is_not_shown() {
    let ((cluster, agent), source) = (start(), write_source("one"));
    let (api, dir, key) = (cluster.api(0), source.path().to_str().unwrap(), source.path().join("tls.key"));
    let diff =
        |flags: &[&str]| run_bundle(api, "diff", &[&[dir], flags].concat()).expect_code(1).stdout_text();
    write(&key, "password");
    set_mode(&key, 0o600);
    assert!(!(diff(&[]) + &diff(&["--json"])).contains("password"));
    assert!(diff(&["--show-private"]).contains("password"));
    run_bundle(api, "publish", &[dir, "--no-keep-private"]).expect_code(0);
    agent.run_once().expect_code(0);
    assert_eq!(mode(&agent.path("web/current/tls.key")), mode(&agent.path("web/current/version")));
    let warning = run_bundle(api, "publish", &[dir]).expect_code(0).stderr;
    assert!(warning.contains("tls.key") && warning.contains("--no-keep-private"), "{warning}");
    // An older agent leaves this mode.
    fs::read_dir(agent.path("web/archives"))
        .unwrap()
        .for_each(|entry| set_mode(&entry.unwrap().path(), 0o644));
    agent.run_once().expect_code(0);
    assert_eq!(mode(&agent.path("web/current/tls.key")), 0o600);
    assert!(
        fs::read_dir(agent.path("web/archives")).unwrap().all(|entry| mode(&entry.unwrap().path()) == 0o600)
    );
    run_bundle(api, "diff", &[dir, "--keep-private"]).expect_code(0);
    fs::remove_file(key).unwrap();
    write(&source.path().join("a\u{202e}b"), "");
    let text = diff(&[]);
    assert!(!text.contains("password") && !text.contains('\u{202e}'), "{text}");
    write(&source.path().join(".bundleprivate"), "*.key");
    assert!(run_bundle(api, "publish", &[dir]).expect_code(2).stderr.contains("is not a published file"));
}

#[test]
fn one_option_follows_outer_links_and_warnings_name_the_surprises() {
    let ((cluster, agent), source) = (start(), write_source("one"));
    let (dir, path) = (source.path().to_str().unwrap(), |name| source.path().join(name));
    write(&cluster.temp_dir().join("module"), "outside");
    symlink(cluster.temp_dir().join("module"), path("module")).unwrap();
    fs::create_dir(path("conf.d")).unwrap();
    for name in [".gitignore", ".env", "bin/.bundleignore"] {
        write(&path(name), ".env");
    }
    assert!(run_bundle(cluster.api(0), "publish", &[dir]).expect_code(2).stderr.contains("--follow-links"));
    let warnings = run_bundle(cluster.api(0), "publish", &[dir, "--follow-links"]).expect_code(0).stderr;
    for name in ["conf.d", ".env", "bin/.bundleignore"] {
        assert!(warnings.contains(&format!(": {name:?}\n")), "{warnings}");
    }
    agent.run_once().expect_code(0);
    assert_eq!(fs::read_to_string(agent.path("web/current/module")).unwrap(), "outside");
}

#[test]
#[cfg(target_os = "linux")]
fn many_files_take_few_flushes() {
    let tracer = ["strace", "-f", "--seccomp-bpf", "-e", "trace=fsync,fdatasync,syncfs"];
    if !run(Command::new("env").args(tracer).arg("true"), WAIT_TIMEOUT).status.success() {
        return println!("SKIPPED: strace does not work here");
    }
    let ((cluster, mut agent), source) = (start(), write_source("one"));
    (0..1_000).for_each(|number| write(&source.path().join(format!("pages/{number}")), ""));
    run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]).expect_code(0);
    agent.flags.push("--timeout=10m".into());
    let trace = run_once_under(&tracer, &agent).expect_code(0).stderr;
    assert!(trace.contains("syncfs(") && trace.matches("sync(").count() < 10, "{trace}");
}

#[test]
#[cfg(target_os = "linux")]
fn update_does_not_read_the_old_archive_and_opens_each_file_three_times() {
    let tracer = ["strace", "-f", "--seccomp-bpf", "-e", "trace=open,openat"];
    if !run(Command::new("env").args(tracer).arg("true"), WAIT_TIMEOUT).status.success() {
        return println!("SKIPPED: strace does not work here");
    }
    let ((cluster, mut agent), source) = (start(), write_source("one"));
    let publish_source = || run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]);
    (0..50).for_each(|number| write(&source.path().join(format!("pages/{number}.html")), "text"));
    agent.flags.push("--timeout=10m".into());
    publish_source().expect_code(0);
    agent.run_once().expect_code(0);
    let old_archive = fs::read_dir(agent.path("web/archives")).unwrap().next().unwrap().unwrap().file_name();
    write(&source.path().join("version"), "two\n");
    publish_source().expect_code(0);
    let trace = run_once_under(&tracer, &agent).expect_code(0).stderr;
    assert!(!trace.contains(&format!("archives/{}", old_archive.display())), "{trace}");
    // The agent verifies the old copy, and writes and verifies the new one.
    assert_eq!(trace.matches(".html\"").count(), 3 * 50, "{trace}");
}

#[test]
fn edit_of_an_unchanged_file_does_not_reach_the_next_revision() {
    let ((cluster, agent), source) = (start(), write_source("one"));
    let install = || {
        run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]).expect_code(0);
        agent.run_once().expect_code(0);
    };
    install();
    let path = agent.path("web/current/one.conf");
    let old_file = fs::File::options().write(true).open(&path).unwrap();
    write(&source.path().join("version"), "two\n");
    install();
    old_file.set_len(1).unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "one\n");
}

#[test]
fn link_or_pipe_in_place_of_a_file_is_repaired_but_a_damaged_path_list_needs_no_reload() {
    let (cluster, agent) = start();
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    for list in fs::read_dir(agent.path("web/paths")).unwrap() {
        write(&list.unwrap().path(), "version");
    }
    agent.run_once().expect_code(0);
    agent.assert_files("one");
    assert_eq!(agent.loads(), ["one"]);
    let path = agent.path("web/current/..data/one.conf");
    let replacements: [fn(&Path); 2] = [
        |path| symlink("version", path).unwrap(),
        |path| assert!(Command::new("mkfifo").arg(path).status().unwrap().success()),
    ];
    for replace in replacements {
        fs::remove_file(&path).unwrap();
        replace(&path);
        assert!(agent.run_once().expect_code(0).stderr.contains("\"one.conf\" was changed"));
        assert!(path.symlink_metadata().unwrap().is_file());
    }
}

#[test]
fn diff_hides_a_removed_key_that_was_published_as_readable() {
    let ((cluster, _agent), source) = (start(), write_source("one"));
    let (dir, key) = (source.path().to_str().unwrap(), source.path().join("tls.key"));
    write(&key, "-----BEGIN EC PRIVATE KEY-----\npassword\n");
    assert!(!run_bundle(cluster.api(0), "diff", &[dir]).expect_code(1).stdout_text().contains("password"));
    run_bundle(cluster.api(0), "publish", &[dir]).expect_code(0);
    fs::remove_file(key).unwrap();
    let text = run_bundle(cluster.api(0), "diff", &[dir]).expect_code(1).stdout_text();
    assert!(text.contains("tls.key") && !text.contains("password"), "{text}");
}

#[test]
fn link_is_as_private_as_its_target() {
    let ((cluster, agent), source) = (start(), write_source("one"));
    let (path, vault) = (|name| source.path().join(name), cluster.temp_dir().join("vault"));
    for (link, target) in
        [("outer", vault.join("key")), ("inner", path("closed/key")), ("alias", path("listed"))]
    {
        write(&target, "password");
        symlink(target, path(link)).unwrap();
    }
    [vault, path("closed")].iter().for_each(|directory| set_mode(directory, 0o700));
    write(&path(".bundleprivate"), "listed");
    let arguments = [source.path().to_str().unwrap(), "--follow-links", "--keep-private"];
    assert!(
        !run_bundle(cluster.api(0), "diff", &arguments[..2])
            .expect_code(1)
            .stdout_text()
            .contains("password")
    );
    run_bundle(cluster.api(0), "publish", &arguments).expect_code(0);
    agent.run_once().expect_code(0);
    assert_eq!(
        ["outer", "inner", "alias"].map(|name| mode(&agent.path("web/current").join(name))),
        [0o600; 3]
    );
}

#[test]
fn addition_causes_no_reload_without_the_copy_of_the_archive() {
    let (cluster, agent) = start();
    publish(cluster.api(0), "one", &[]).expect_code(0);
    agent.run_once().expect_code(0);
    fs::remove_dir_all(agent.path("web/archives")).unwrap();
    for (name, load_count) in [("bin/cache", 1), ("bin/run", 2)] {
        write(&agent.path("web/current").join(name), "");
        agent.run_once().expect_code(0);
        agent.assert_files("one");
        assert_eq!(agent.loads().len(), load_count);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn disk_hangs_only_if_it_makes_no_progress() {
    let tracer = ["strace", "-f", "--seccomp-bpf", "-e", "trace=fsync,fdatasync"];
    if !run(Command::new("env").args(tracer).arg("true"), WAIT_TIMEOUT).status.success() {
        return println!("SKIPPED: strace does not work here");
    }
    let ((cluster, mut agent), source) = (start(), write_source("one"));
    // So few files are flushed one by one, which takes over twice the timeout.
    (0..26).for_each(|number| write(&source.path().join(number.to_string()), ""));
    run_bundle(cluster.api(0), "publish", &[source.path().to_str().unwrap()]).expect_code(0);
    agent.flags.push("--timeout=6s".into());
    run_once_under(&[&tracer[..], &["-e", "inject=fsync,fdatasync:delay_exit=450000"]].concat(), &agent)
        .expect_code(0);

    publish(cluster.api(0), "two", &[]).expect_code(0);
    agent.variables.push(("LD_PRELOAD", crate::support::build_fault_shim(cluster.temp_dir())));
    agent.variables.push(("HANG", source.path().to_owned()));
    agent.flags.pop();
    agent.flags.push("--timeout=1s".into());
    agent.start();
    agent.wait_log("the disk hangs");
}

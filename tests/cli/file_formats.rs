//! Tests that commands handle files in different text encodings, symbolic links and pipes.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use crate::support::{
    ChildGuard, Cluster, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, build_fault_shim, mangrove, run, run_cli,
    unused_address, wait_until,
};
use test_support::authority::TestAuthority;

/// Returns a text in the encodings and line endings that common editors and shells produce, each with a
/// label.
pub(super) fn encodings(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let with_bom = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        ("plain UTF-8", text.into()),
        ("without a newline", text.trim_end().into()),
        ("with blank lines", format!("{text}\n\n").into()),
        ("with BOM and CRLF", with_bom.clone().into()),
        ("UTF-16, little endian", with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16, big endian", with_bom.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

fn write_file(path: &Path, bytes: &[u8]) -> PathBuf {
    fs::write(path, bytes).unwrap();
    path.to_owned()
}

#[test]
fn reads_secrets_tokens_and_certificates_in_any_text_encoding() {
    let mut cluster = Cluster::new(1, FAST_REPAIR);
    let temp_dir = cluster.temp_dir().to_owned();
    let secret = run(mangrove().args(["secret", "new"]), WAIT_TIMEOUT).expect_code(0).stdout_text();
    let derive_token = |file: &Path| {
        run(mangrove().args(["token", "operator"]).arg(file), WAIT_TIMEOUT).expect_code(0).stdout_text()
    };
    let access_token = derive_token(&write_file(&temp_dir.join("secret"), secret.as_bytes()));
    for (encoding, bytes) in encodings(&secret) {
        assert_eq!(
            derive_token(&write_file(&temp_dir.join("secret"), &bytes)),
            access_token,
            "secret file: {encoding}"
        );
    }

    let authority = TestAuthority::new();
    let certificate = authority.issue("127.0.0.1", 4096);
    let text = |pem: &[u8]| String::from_utf8(pem.to_vec()).unwrap();
    let node = &mut cluster.nodes[0];
    node.flags.extend([
        "--require-token".to_owned(),
        "--secret-file".to_owned(),
        temp_dir.join("secret").display().to_string(),
    ]);
    for (name, pem, encoding_index) in [("cert", &certificate.cert, 3), ("key", &certificate.key, 4)] {
        let file = write_file(&temp_dir.join(name), &encodings(&text(pem))[encoding_index].1);
        node.flags.extend([format!("--http-{name}"), file.display().to_string()]);
    }
    node.start();
    let endpoint = format!("https://{}", node.http);
    let run_with_files = |token_path: &Path, ca: &Path, arguments: &[&str]| {
        let mut command = mangrove();
        command
            .args(arguments)
            .args(["--endpoint", &endpoint, "--token-file"])
            .arg(token_path)
            .arg("--ca")
            .arg(ca);
        run(&mut command, WAIT_TIMEOUT)
    };
    let (token_file, ca_file) = (temp_dir.join("token"), temp_dir.join("ca"));
    for ((encoding, access_token), (_, ca)) in
        encodings(&access_token).into_iter().zip(encodings(&text(&authority.ca_pem())))
    {
        let (token_path, ca) = (write_file(&token_file, &access_token), write_file(&ca_file, &ca));
        wait_until(format!("token and CA files are accepted: {encoding}"), WAIT_TIMEOUT, || {
            match run_with_files(&token_path, &ca, &["put", "a", "v"]) {
                output if output.code() == Some(0) => Ok(()),
                output => Err(output.stderr),
            }
        });
    }
    // A bundle concatenated from several files can have a byte order mark in the middle.
    let other_ca = TestAuthority::new().ca_pem();
    write_file(&ca_file, &[&other_ca[..], "\u{feff}".as_bytes(), &authority.ca_pem()].concat());
    run_with_files(&token_file, &ca_file, &["get", "a"]).expect_code(0);
    write_file(&token_file, b"m\0a\0");
    let rejection = run_with_files(&token_file, &ca_file, &["get", "a"]).expect_code(2);
    assert!(rejection.stderr.contains("UTF-16"), "{}", rejection.stderr);
}

#[test]
fn output_follows_symlinks_and_writes_to_pipes() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    let (api, temp_dir) = (cluster.api(0), cluster.temp_dir().to_owned());
    let path_to = |name: &str| temp_dir.join(name);
    api.put("k", "value");
    for dir in ["nas", "dev"] {
        fs::create_dir(path_to(dir)).unwrap();
    }
    write_file(&path_to("nas/b"), b"old");
    symlink("nas/b", path_to("b")).unwrap();
    symlink("/dev/fd/1", path_to("dev/stdout")).unwrap();
    let run_ok = |arguments: &[&str]| run_cli(api, arguments).expect_code(0);
    run_ok(&["export", path_to("b").to_str().unwrap()]);
    let export = fs::read(path_to("nas/b")).unwrap();
    assert!(path_to("b").is_symlink() && export.starts_with(b"MGVEXPT1"));

    // The pipe receives only the export, without the summary.
    let stdout_link = path_to("dev/stdout");
    let piped = run_ok(&["export", stdout_link.to_str().unwrap()]);
    assert!(piped.stderr.contains("exported 1 key"), "{}", piped.stderr);
    write_file(&path_to("piped"), &piped.stdout);
    run_ok(&["import", path_to("piped").to_str().unwrap()]);

    // If stdout appends to a file, the file's existing content is preserved.
    write_file(&path_to("log"), b"before ");
    let log = OpenOptions::new().append(true).open(path_to("log")).unwrap();
    let mut command = mangrove();
    command
        .args(["get", "k", "--endpoint", &api.address.to_string(), "--output"])
        .arg(&stdout_link)
        .stdout(log);
    assert!(ChildGuard(command.spawn().unwrap()).wait_exit().success());
    assert_eq!(fs::read_to_string(path_to("log")).unwrap(), "before value");

    symlink("nas/new.toml", path_to("mangrove.toml")).unwrap();
    run(mangrove().arg("init").arg(path_to("mangrove.toml")), WAIT_TIMEOUT).expect_code(0);
    run(mangrove().args(["init", "--force"]).arg(path_to("mangrove.toml")), WAIT_TIMEOUT).expect_code(0);
    assert!(path_to("mangrove.toml").is_symlink() && File::open(path_to("nas/new.toml")).is_ok());
    assert!(stdout_link.is_symlink(), "the link must not be replaced");
}

#[test]
fn refuses_huge_credential_files_by_size() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(3 << 30).unwrap();
    for arguments in [["token", "operator"], ["status", "--token-file"], ["status", "--ca"]] {
        let mut command = mangrove();
        command.args(arguments).arg(file.path()).env("MANGROVE_ENDPOINTS", unused_address().to_string());
        assert_fails(run(&mut command, WAIT_TIMEOUT), 2, "longer than 1 MiB");
    }
}

#[test]
fn replaced_files_keep_their_owner_and_mode() {
    let cluster = Cluster::start(1, &[]);
    let file = write_file(&cluster.temp_dir().join("k"), b"");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    if chown(&file, Some(33), Some(34)).is_err() {
        println!("SKIPPED: only root can change a file's owner");
        return;
    }
    cluster.api(0).put("k", "v");
    let (dir, path) = (cluster.temp_dir().to_str().unwrap(), file.to_str().unwrap());
    for arguments in [&["export", "--dir", dir][..], &["export", path], &["get", "k", "--output", path]] {
        write_file(&file, b"");
        run_cli(cluster.api(0), arguments).expect_code(0);
        let new = file.metadata().unwrap();
        assert!(new.len() > 0, "{arguments:?}");
        assert_eq!((new.uid(), new.gid(), new.mode() & 0o777), (33, 34, 0o640), "{arguments:?}");
    }
}

/// Without that sync, a power cut could remove the name of a backup that was reported as complete.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn export_succeeds_only_after_syncing_its_directory() {
    let cluster = Cluster::start(1, &[]);
    cluster.api(0).put("flag", "on");
    let (dir, shim) = (cluster.temp_dir(), build_fault_shim(cluster.temp_dir()));
    let export = |name: &str| {
        let mut command = mangrove();
        command.args(["export", name, "--endpoint", &cluster.nodes[0].url()]).current_dir(dir);
        run(command.env("LD_PRELOAD", &shim).env("FAIL_DIRECTORY", dir.join("unsynced")), WAIT_TIMEOUT)
    };
    export("synced").expect_code(0);
    let output = export("unsynced");
    assert!(!output.status.success() && output.stderr.contains("Input/output error"), "{output:?}");
}

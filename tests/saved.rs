//! Files as people have them: saved by any editor, and behind links.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::operator::TestAuthority;
use crate::support::{Cluster, QUICK, SOON, ask, mangrove, run, until};

/// A text in all the ways in which editors and shells save it.
fn saved(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        ("as it is", text.into()),
        ("without a newline", text.trim_end().into()),
        ("with blank lines", format!("{text}\n\n").into()),
        ("marked, with CRLF", marked.clone().into()),
        ("UTF-16, little endian", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16, big endian", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

fn put(path: &Path, bytes: &[u8]) -> PathBuf {
    fs::write(path, bytes).unwrap();
    path.to_owned()
}

#[test]
fn secrets_tokens_and_certificates_are_read_however_they_were_saved() {
    let mut cluster = Cluster::planned(1, QUICK);
    let home = cluster.home().to_owned();
    let secret = run(mangrove().args(["secret", "new"]), SOON).expect(0).text();
    let operator = |file: &Path| run(mangrove().args(["token", "operator"]).arg(file), SOON).expect(0).text();
    let token = operator(&put(&home.join("secret"), secret.as_bytes()));
    for (how, bytes) in saved(&secret) {
        assert_eq!(operator(&put(&home.join("secret"), &bytes)), token, "a secret {how}");
    }

    let authority = TestAuthority::new();
    let made = authority.issue("127.0.0.1", 4096);
    let text = |pem: &[u8]| String::from_utf8(pem.to_vec()).unwrap();
    let node = &mut cluster.nodes[0];
    node.flags.extend([
        "--require-token".to_owned(),
        "--secret-file".to_owned(),
        home.join("secret").display().to_string(),
    ]);
    for (name, pem, way) in [("cert", &made.cert, 3), ("key", &made.key, 4)] {
        let file = put(&home.join(name), &saved(&text(pem))[way].1);
        node.flags.extend([format!("--http-{name}"), file.display().to_string()]);
    }
    node.start();
    let endpoint = format!("https://{}", node.http);
    let by = |token: &Path, ca: &Path, arguments: &[&str]| {
        let mut command = mangrove();
        command
            .args(arguments)
            .args(["--endpoint", &endpoint, "--token-file"])
            .arg(token)
            .arg("--ca")
            .arg(ca);
        run(&mut command, SOON)
    };
    let (token_file, ca_file) = (home.join("token"), home.join("ca"));
    for ((how, token), (_, ca)) in saved(&token).into_iter().zip(saved(&text(&authority.ca_pem()))) {
        let (token, ca) = (put(&token_file, &token), put(&ca_file, &ca));
        until(format!("the node takes a token and an authority {how}"), SOON, || {
            match by(&token, &ca, &["put", "a", "v"]) {
                ran if ran.code() == Some(0) => Ok(()),
                ran => Err(ran.stderr),
            }
        });
    }
    // A bundle that was put together of several files has a mark in its midst.
    let other = TestAuthority::new().ca_pem();
    put(&ca_file, &[&other[..], "\u{feff}".as_bytes(), &authority.ca_pem()].concat());
    by(&token_file, &ca_file, &["get", "a"]).expect(0);
    put(&token_file, b"m\0a\0");
    let refused = by(&token_file, &ca_file, &["get", "a"]).expect(2);
    assert!(refused.stderr.contains("UTF-16"), "{}", refused.stderr);
}

#[test]
fn a_batch_is_read_however_it_was_saved() {
    let cluster = Cluster::start(1, QUICK);
    let (api, file) = (cluster.api(0), cluster.home().join("batch"));
    let lines =
        "{\"op\":\"put\",\"key\":\"a\",\"text\":\"1\"}\n{\"op\":\"get\",\"key\":\"a\",\"text\":true}\n";
    for (how, bytes) in saved(lines) {
        put(&file, &bytes);
        let ran = ask(api, &["batch", file.to_str().unwrap()]);
        if how.starts_with("UTF-16") {
            assert!(ran.code() == Some(1) && ran.stderr.contains("UTF-16"), "{how}: {}", ran.stderr);
        } else {
            assert_eq!((ran.code(), ran.text().lines().count()), (Some(0), 2), "{how}: {}", ran.stderr);
        }
    }
}

#[test]
fn output_goes_where_a_link_leads_and_into_what_is_no_file() {
    let cluster = Cluster::start(1, QUICK);
    let (api, home) = (cluster.api(0), cluster.home().to_owned());
    let at = |name: &str| home.join(name);
    api.put("k", "value");
    for folder in ["nas", "dev"] {
        fs::create_dir(at(folder)).unwrap();
    }
    put(&at("nas/b"), b"old");
    symlink("nas/b", at("b")).unwrap();
    symlink("/proc/self/fd/1", at("dev/stdout")).unwrap();
    let ask_for = |arguments: &[&str]| ask(api, arguments).expect(0);
    ask_for(&["export", at("b").to_str().unwrap()]);
    let export = fs::read(at("nas/b")).unwrap();
    assert!(at("b").is_symlink() && export.starts_with(b"MGVEXPT1"));

    // A pipe gets the export and nothing else.
    let out = at("dev/stdout");
    let piped = ask_for(&["export", out.to_str().unwrap()]);
    assert!(piped.stderr.contains("exported 1 key"), "{}", piped.stderr);
    put(&at("piped"), &piped.stdout);
    ask_for(&["import", at("piped").to_str().unwrap()]);

    // What a log had before stays there.
    put(&at("log"), b"before ");
    let log = OpenOptions::new().append(true).open(at("log")).unwrap();
    let mut command = mangrove();
    command.args(["get", "k", "--endpoint", &api.address.to_string(), "--output"]).arg(&out).stdout(log);
    assert!(command.status().unwrap().success());
    assert_eq!(fs::read_to_string(at("log")).unwrap(), "before value");

    symlink("nas/new.toml", at("mangrove.toml")).unwrap();
    run(mangrove().arg("init").arg(at("mangrove.toml")), SOON).expect(0);
    run(mangrove().args(["init", "--force"]).arg(at("mangrove.toml")), SOON).expect(0);
    assert!(at("mangrove.toml").is_symlink() && File::open(at("nas/new.toml")).is_ok());
    assert!(out.is_symlink(), "it was never replaced");
}

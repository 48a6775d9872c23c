//! Tests `mangrove token rotate`, and what the status and the metrics say about tokens.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use command::test_timeouts::{RESPONSE_VARIABLE, SUSPICION_VARIABLE};
use hyper::Method;
use jiff::Timestamp;

use crate::cli::connection_errors::start_mock_server;
use crate::support::{
    Api, FAST_REPAIR, WAIT_TIMEOUT, assert_fails, mangrove, operator_token, parse_json, run,
    run_cli_with_token, start_with_access_tokens, wait_until,
};

const DAY_S: i64 = 24 * 60 * 60;

fn fetch(api: Api, token: &str, target: &str) -> (u16, String) {
    let bearer = format!("Bearer {}", token.trim());
    let response = api.send(Method::GET, target, &[("authorization", &bearer)], "").unwrap();
    (response.status, response.text())
}

#[track_caller]
fn wait_for_status(api: Api, token: &str, expected: u16) {
    wait_until(format!("a listing returns {expected}"), WAIT_TIMEOUT, || {
        let (status, text) = fetch(api, token, "/v1/kv?prefix=app/");
        if status == expected { Ok(()) } else { Err(text) }
    });
}

/// Rotates a token at `member`, and checks which of its secrets `other` accepts.
pub fn check_overlap(operator: &str, member: Api, other: Api) {
    let token = |api, arguments: &[&str]| {
        run_cli_with_token(operator, api, &[&["token"], arguments].concat()).expect_code(0).stdout_text()
    };
    let first = token(member, &["new", "web", "--read=app/"]);
    let [second, third] = [(); 2].map(|()| token(member, &["rotate", "web"]));
    for secret in [&third, &second, &first] {
        wait_for_status(other, secret, 200);
        assert_eq!(fetch(other, secret, "/v1/kv/etc").0, 403);
    }
    let fourth = token(member, &["rotate", "web", "--overlap=1s"]);
    // A later rotation must not extend that overlap.
    let fifth = token(member, &["rotate", "web"]);
    for (secret, status) in [(&first, 401), (&second, 401), (&third, 401), (&fifth, 200), (&fourth, 200)] {
        wait_for_status(other, secret, status);
    }
    let sixth = token(member, &["rotate", "web", "--overlap=0s"]);
    assert_eq!(fetch(member, &fifth, "/v1/kv/app/a").0, 401);
    let seventh = token(member, &["rotate", "web"]);
    wait_for_status(other, &seventh, 200);
    token(other, &["revoke", "web"]);
    for secret in [&sixth, &seventh] {
        wait_for_status(member, secret, 401);
    }
}

#[test]
fn previous_tokens_last_for_the_overlap_and_a_revoked_one_never_returns() {
    let (mut cluster, secret) = start_with_access_tokens(3);
    let (operator, n1, n3) = (operator_token(&secret), cluster.api(0), cluster.api(2));
    check_overlap(&operator, n1, n3);

    let operate = |api, arguments: &[&str]| run_cli_with_token(&operator, api, arguments);
    cluster.nodes[2].stop();
    cluster.nodes[2].flags.push("--allow-drills".to_owned());
    // The node will be cut off, and must then give up on the others before a command gives up on the node.
    let mut impatient = cluster.nodes[2].command();
    impatient.env_remove(RESPONSE_VARIABLE).env_remove(SUSPICION_VARIABLE);
    cluster.nodes[2].start_with(impatient);
    cluster.nodes[2].wait_ready();
    let leaked = operate(n1, &["token", "new", "leaked", "--read"]).expect_code(0).stdout_text();
    let stolen = operate(n1, &["token", "new", "stolen", "--read"]).expect_code(0).stdout_text();
    wait_for_status(n3, &leaked, 200);
    wait_for_status(n3, &stolen, 200);
    operate(n3, &["drill", "isolate", "--node=n3", "--for=5m"]).expect_code(0);
    operate(n1, &["token", "revoke", "leaked"]).expect_code(0);
    assert_fails(operate(n3, &["token", "revoke", "stolen"]), 1, "No majority has confirmed");
    assert_eq!(fetch(n3, &stolen, "/v1/kv").0, 401);
    let successor = operate(n1, &["token", "rotate", "stolen"]).expect_code(0).stdout_text();
    operate(n1, &["token", "new", "missed"]).expect_code(0);
    assert_fails(operate(n3, &["token", "revoke", "missed"]), 1, "may still be valid");
    assert_fails(operate(n1, &["token", "revoke", "leaked"]), 1, "No access token is called");
    assert_fails(operate(n3, &["token", "rotate", "leaked"]), 1, "needs a majority");
    cluster.nodes[2].stop();
    cluster.nodes[2].start_and_wait();
    operate(n3, &["token", "rotate", "leaked"]).expect_code(1);
    wait_for_status(n3, &leaked, 401);
    // The other side has rotated this token before it learned of the revocation.
    wait_for_status(n3, &successor, 200);
    wait_for_status(n1, &stolen, 401);
    assert_eq!(fetch(n3, &stolen, "/v1/kv").0, 401);
}

#[test]
fn revoked_admin_gets_no_token_from_a_member_that_has_missed_the_revocation() {
    let (mut cluster, secret) = start_with_access_tokens(3);
    let (operator, n1, n3) = (operator_token(&secret), cluster.api(0), cluster.api(2));
    let operate =
        |arguments: &[&str]| run_cli_with_token(&operator, n1, arguments).expect_code(0).stdout_text();
    let export = cluster.temp_dir().join("export").display().to_string();
    operate(&["token", "new", "gone", "--admin"]);
    operate(&["export", &export]);
    operate(&["token", "revoke", "gone"]);
    operate(&["token", "new", "web", "--read"]);
    let attempts: [&[&str]; 3] = [
        &["token", "new", "later", "--admin"],
        &["token", "rotate", "web"],
        &["import", &export, "--tokens", "--bring-back", "--yes"],
    ];
    let assert_refused = |admin: &str, arguments: &[&str], reason: &str| {
        let message = run_cli_with_token(admin, n3, arguments).expect_code(1).stderr;
        assert!(message.contains(reason), "{message}");
    };
    let names = ["first", "second", "third"];
    let admins = names.map(|name| operate(&["token", "new", name, "--admin"]));
    admins.iter().for_each(|admin| wait_for_status(n3, admin, 200));
    cluster.nodes[2].stop();
    names.iter().for_each(|name| drop(operate(&["token", "revoke", name])));
    cluster.nodes[..2].iter_mut().for_each(|node| node.stop());
    for node in &mut cluster.nodes {
        node.flags.retain(|flag| !FAST_REPAIR.contains(&flag.as_str()));
        node.flags.extend(["--anti-entropy=off", "--rumors=off", "--catch-up-wait=0s"].map(str::to_owned));
    }

    // The node must give up on the others before a command gives up on the node.
    let mut impatient = cluster.nodes[2].command();
    impatient.env_remove(RESPONSE_VARIABLE).env_remove(SUSPICION_VARIABLE);
    cluster.nodes[2].start_with(impatient);
    cluster.nodes[2].wait_ready();
    std::thread::scope(|scope| {
        for (admin, arguments) in admins.iter().zip(attempts) {
            scope.spawn(move || assert_refused(admin, arguments, "needs a majority"));
        }
        assert_refused(&admins[0], &["evict", "n1", "--force", "--yes"], "pass the cluster secret");
    });

    cluster.nodes[2].stop();
    [0, 2].into_iter().for_each(|index| cluster.nodes[index].start_and_wait());
    wait_until("n3 has a quorum", WAIT_TIMEOUT, || {
        let (status, text) = fetch(n3, &operator, "/v1/kv/absent?r=quorum");
        if status == 404 { Ok(()) } else { Err(text) }
    });
    for (admin, arguments) in admins.iter().zip(attempts) {
        assert_eq!(fetch(n3, admin, "/v1/tokens").0, 200, "n3 has missed the revocation");
        assert_refused(admin, arguments, "was revoked");
    }
    let (_, tokens) = fetch(n3, &operator, "/v1/tokens");
    assert_eq!(tokens.matches("\"name\"").count(), 1, "{tokens}");
}

#[test]
fn unconfirmed_revocation_is_repeated_at_the_other_endpoints() {
    const UNCONFIRMED: &str = "HTTP/1.1 204 No Content\r\nConnection: close\r\nMangrove-Warning: No majority has confirmed it.\r\n\r\n";
    let (cluster, secret) = start_with_access_tokens(1);
    let operator = operator_token(&secret);
    let api = cluster.api(0);
    let token =
        run_cli_with_token(&operator, api, &["token", "new", "web", "--read"]).expect_code(0).stdout_text();
    // A member that has only just been cut off accepts the request, but gets no confirmation.
    let cut_off = format!("--endpoint=http://{}", start_mock_server(None, UNCONFIRMED));
    run_cli_with_token(&operator, api, &["token", "revoke", "web", "--next-after=1m", &cut_off])
        .expect_code(0);
    assert_eq!(fetch(api, &token, "/v1/kv").0, 401);
}

#[test]
fn repeated_revocation_succeeds_once_a_majority_has_it() {
    let (mut cluster, secret) = start_with_access_tokens(2);
    let (operator, n1, n2) = (operator_token(&secret), cluster.api(0), cluster.api(1));
    let operate = |arguments: &[&str]| run_cli_with_token(&operator, n1, arguments);
    // The node must give up on the other one before a command gives up on the node.
    cluster.nodes[0].stop();
    let mut impatient = cluster.nodes[0].command();
    impatient.env_remove(RESPONSE_VARIABLE).env_remove(SUSPICION_VARIABLE);
    cluster.nodes[0].start_with(impatient);
    cluster.nodes[0].wait_ready();
    let token = operate(&["token", "new", "web", "--read"]).expect_code(0).stdout_text();
    wait_for_status(n2, &token, 200);
    cluster.nodes[1].stop();
    assert_fails(operate(&["token", "revoke", "web"]), 1, "No majority has confirmed");
    cluster.nodes[1].start_and_wait();
    wait_until("the repetition succeeds", WAIT_TIMEOUT, || match operate(&["token", "revoke", "web"]) {
        output if output.status.success() => Ok(()),
        output => Err(output.stderr),
    });
    assert_eq!(fetch(n2, &token, "/v1/kv").0, 401);
    for name in ["web", "unknown"] {
        assert_fails(operate(&["token", "revoke", name]), 1, "No access token is called");
    }
}

#[test]
fn tokens_can_be_managed_while_the_disk_is_nearly_full() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--disk-kept-free=1000000GiB".to_owned());
    cluster.nodes[0].start_and_wait();
    let operator = operator_token(&secret);
    let operate = |arguments: &[&str]| run_cli_with_token(&operator, cluster.api(0), arguments);
    wait_until("the node refuses values", WAIT_TIMEOUT, || match operate(&["put", "k", "v"]).stderr {
        message if message.contains("disk") => Ok(()),
        message => Err(message),
    });
    for command in ["new", "rotate", "revoke"] {
        operate(&["token", command, "web"]).expect_code(0);
    }
}

#[test]
fn excessive_duration_is_refused_with_its_limit() {
    for arguments in ["new web --ttl=1000y", "rotate web --ttl=1000y", "rotate web --overlap=1000y"] {
        let message =
            run(mangrove().arg("token").args(arguments.split(' ')), WAIT_TIMEOUT).expect_code(2).stderr;
        assert!(message.contains("the limit is 100 years"), "{message}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn revocation_covers_a_rotation_that_the_member_has_missed() {
    let (mut cluster, secret) = start_with_access_tokens(3);
    let (operator, n1, n3) = (operator_token(&secret), cluster.api(0), cluster.api(2));
    let operate =
        |api, arguments: &[&str]| run_cli_with_token(&operator, api, arguments).expect_code(0).stdout_text();
    let first = operate(n1, &["token", "new", "web", "--read"]);
    wait_for_status(n3, &first, 200);
    cluster.nodes[2].stop();
    let second = operate(n1, &["token", "rotate", "web"]);
    cluster.nodes[..2].iter_mut().for_each(|node| node.stop());
    for index in [0, 2] {
        let node = &mut cluster.nodes[index];
        node.flags.retain(|flag| !FAST_REPAIR.contains(&flag.as_str()));
        node.flags.extend(["--anti-entropy=off", "--rumors=off"].map(str::to_owned));
        node.start_and_wait();
    }
    wait_until("n3 has a quorum", WAIT_TIMEOUT, || {
        let (status, text) = fetch(n3, &operator, "/v1/kv/absent?r=quorum");
        if status == 404 { Ok(()) } else { Err(text) }
    });
    assert_eq!([n1, n3].map(|api| fetch(api, &second, "/v1/kv").0), [200, 401]);
    operate(n3, &["token", "revoke", "web"]);
    for secret in [&first, &second] {
        wait_for_status(n1, secret, 401);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /dev/full")]
fn token_that_cannot_be_printed_is_reported_as_lost() {
    let (cluster, secret) = start_with_access_tokens(1);
    for arguments in ["new web --read", "rotate web", "rotate web --json"] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" token {arguments} >/dev/full")]).arg(mangrove().get_program());
        shell.env("MANGROVE_TOKEN_FILE", &secret).env("MANGROVE_ENDPOINTS", cluster.nodes[0].url());
        assert_fails(run(&mut shell, WAIT_TIMEOUT), 1, "the new token is lost");
    }
    let (reader, closed_pipe) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = mangrove();
    command.args(["token", "rotate", "web", "--endpoint", &cluster.nodes[0].url()]).stdout(closed_pipe);
    let output = command.env("MANGROVE_TOKEN_FILE", &secret).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && error.contains("the new token is lost"), "{error}");
}

#[test]
fn command_warns_if_a_token_file_in_the_environment_overrides_the_token() {
    let (cluster, secret) = start_with_access_tokens(1);
    for (token, warnings) in [("", 0), ("restricted", 1)] {
        let mut command = mangrove();
        command.args(["status", "--endpoint", &cluster.nodes[0].url()]);
        command.env("MANGROVE_TOKEN_FILE", &secret).env("MANGROVE_TOKEN", token);
        let message = run(&mut command, WAIT_TIMEOUT).expect_code(0).stderr;
        assert_eq!(message.matches("MANGROVE_TOKEN is ignored").count(), warnings, "{message}");
    }
}

#[test]
#[ignore = "slow: .ci/run slow runs it"]
fn expiry_is_announced_until_the_token_is_rotated_and_a_follower_takes_the_new_one() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    cluster.nodes[0].stop();
    cluster.nodes[0].flags.push("--followers-max=1".to_owned());
    cluster.nodes[0].start_and_wait();
    let (operator, api, file) = (operator_token(&secret), cluster.api(0), cluster.temp_dir().join("token"));
    let operate = |arguments: &[&str]| run_cli_with_token(&operator, api, arguments);
    let wait_for_notice = |notice: &str| {
        wait_until(notice, WAIT_TIMEOUT, || {
            let text = operate(&["status"]).stdout_text();
            if text.contains(notice) { Ok(text) } else { Err(text) }
        })
    };
    let assert_days_left = |days: i64| {
        let (_, metrics) = fetch(api, &operator, "/metrics");
        let series = "mangrove_token_expiry_timestamp_seconds{token=\"fleet\"} ";
        let values: Vec<i64> =
            metrics.lines().filter_map(|line| line.strip_prefix(series)?.parse().ok()).collect();
        let expected = Timestamp::now().as_second() + days * DAY_S;
        assert!(matches!(values[..], [value] if value.abs_diff(expected) < 600), "{values:?}, {expected}");
    };
    let output = format!("--output={}", file.display());
    let create = ["token", "new", "fleet", "--follow", "--ttl=3d", &output];
    assert!(operate(&create).expect_code(0).stdout.is_empty());
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let first = fs::read_to_string(&file).unwrap();
    assert_fails(operate(&create), 1, "mangrove token rotate");
    for (arguments, code, reason) in [
        (["fleet", "--ttl=0s", &output], 1, "100 years"),
        (["fleet", "--overlap=0s", &format!("{output}/below")], 2, "cannot be written"),
        (["fleet", "--overlap=0s", &format!("{output}-folder/")], 2, "cannot be written"),
        (["nobody", "--ttl=1h", &output], 1, "No access token is called"),
        (["operator", "--ttl=1h", &output], 2, "cluster secret"),
    ] {
        assert_fails(operate(&[&["token", "rotate"], &arguments[..]].concat()), code, reason);
    }
    assert_fails(run_cli_with_token(&first, api, &["token", "rotate", "fleet"]), 1, "--admin");
    assert_eq!(fs::read_to_string(&file).unwrap(), first);
    wait_for_notice("`mangrove token rotate fleet`");
    assert_days_left(3);
    assert_eq!(
        [&operator, &first].map(|token| fetch(api, token, "/v1/cluster").1.contains("secrets")),
        [true, false]
    );

    let follower = cluster.add_follower("f1", &[0], &[&format!("--follow-token-file={}", file.display())]);
    cluster.nodes[follower].start_and_wait();
    operate(&["token", "rotate", "fleet", "--ttl=90d"]).expect_code(0);
    let text = wait_for_notice("the previous token of fleet expires");
    assert!(!text.contains("token rotate") && !text.contains("conflict"), "{text}");
    assert_days_left(90);
    operate(&["token", "rotate", "fleet", "--overlap=0s", &output]).expect_code(0);
    cluster.nodes[follower].wait_log("following upstream=", 2);
    for value in ["1", "2"] {
        let headers = [("authorization", &*format!("Bearer {operator}"))];
        assert!(api.send(Method::PUT, "/v1/kv/k?add=true", &headers, value).unwrap().is_success());
    }
    assert!(!wait_for_notice("1 key has conflicting values").contains("expires"));
    assert_days_left(90);
    assert_eq!(parse_json(&operate(&["status", "--json"]))["members"][0]["keys"], 1);
    wait_until("the follower has the key", WAIT_TIMEOUT, || {
        let (_, view) = fetch(cluster.api(follower), &fs::read_to_string(&file).unwrap(), "/v1/cluster");
        if view.contains("\"keys\":1,") { Ok(()) } else { Err(view) }
    });
}

#[test]
fn token_can_have_all_its_prefixes_at_their_full_length() {
    let (cluster, secret_file) = start_with_access_tokens(1);
    let (api, operator) = (cluster.api(0), operator_token(&secret_file));
    let prefixes = |length: usize| (0..16).map(move |index| format!("{index:x}{}", "%FF".repeat(length - 1)));
    let create = |name: &str, flags: Vec<String>| {
        let arguments = ["token", "new", name].into_iter().chain(flags.iter().map(String::as_str));
        run_cli_with_token(&operator, api, &Vec::from_iter(arguments)).expect_code(0).stdout_text()
    };
    let scope = format!("--follow-prefix={}", Vec::from_iter(prefixes(256)).join(","));
    create("shop", vec!["--follow".to_owned(), scope]);
    let rights = prefixes(1_024).flat_map(|prefix| [format!("--read={prefix}"), format!("--write={prefix}")]);
    let token = create("web", rights.collect());
    let key = prefixes(1_024).next_back().unwrap();
    run_cli_with_token(token.trim(), api, &["put", &key, "v"]).expect_code(0);
    run_cli_with_token(token.trim(), api, &["put", "other", "v"]).expect_code(1);
}

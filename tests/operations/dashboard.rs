//! Tests the dashboard in a real browser against real nodes.
//!
//! To save screenshots, run `SCREENSHOTS=DIR cargo test -p mangrove --test system dashboard:: -- --ignored`.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::support::{
    Api, Browser, Cluster, Response, WAIT_TIMEOUT, mangrove, operator_token, run, run_cli,
    run_cli_with_token, start_with_access_tokens, wait_until,
};
use hyper::Method;
use test_support::authority::TestAuthority;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--allow-drills"];
const PHONE: (u32, u32) = (390, 844);
const DESKTOP: (u32, u32) = (1_280, 800);

/// Checks that the current page fits each screen size in both colour schemes, and takes a screenshot of each.
fn check_layout_and_screenshot(browser: &Browser, name: &str) {
    for (screen, size) in [("phone", PHONE), ("desk", DESKTOP)] {
        for scheme in ["light", "dark"] {
            browser.emulate(size.0, size.1, scheme);
            let overflow = browser.run_script("return document.documentElement.scrollWidth - innerWidth");
            assert!(overflow.as_i64() <= Some(0), "{name} is wider than a {screen}: {overflow}");
            let clipped_tables = browser.run_script(
                "return [...document.querySelectorAll('.scrolls')].filter(box => box.scrollWidth > box.clientWidth).map(box => box.textContent)",
            );
            assert_eq!(
                clipped_tables,
                serde_json::json!([]),
                "{name} has a table that is clipped on a {screen}"
            );
            browser.save_screenshot(&format!("{name}-{screen}-{scheme}"));
        }
    }
}

/// Returns the time at which two members were last verified in sync, as reported by the given node.
fn last_identical(api: Api, names: [&str; 2]) -> String {
    let agreement = api.fetch("/v1/cluster/agreement").unwrap().json();
    let is_wanted_pair = |pair: &&serde_json::Value| {
        names.iter().all(|name| pair["names"].as_array().unwrap().iter().any(|member| member == name))
    };
    agreement["pairs"].as_array().unwrap().iter().find(is_wanted_pair).unwrap()["last_identical"]
        .as_str()
        .unwrap_or("")
        .to_owned()
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn page_shows_partition_and_recovery() {
    let cluster = Cluster::start_for_faults(3, FLAGS);
    let browser = Browser::start();
    for number in 0..300 {
        cluster.api(0).put(&format!("service/{number:03}"), "up");
    }
    browser.open(cluster.api(0), "/");
    browser.wait_text("#verdict.same h1", "All 3 members hold the same data.");
    browser.wait_text("#verdict", "are verified to be on every member");
    assert!(browser.text("#agreement td.same").contains('s'));
    check_layout_and_screenshot(&browser, "same");

    // The page updates automatically and preserves the keyboard focus.
    browser.run_script("document.querySelector('#members a').focus()");
    cluster.api(2).isolate("10m");
    browser.wait_text("#verdict.away h1", "n3 is unreachable.");
    cluster.api(0).put("written", "while n3 is away");
    browser.wait_text("#verdict", "n1 and n2 hold the same data.");
    assert_eq!(browser.run_script("return document.activeElement.textContent"), "n2");
    check_layout_and_screenshot(&browser, "away");
    browser.emulate(PHONE.0, PHONE.1, "light");
    let bar_width = browser.run_script(
        "return [...document.querySelectorAll('.ribbon .away')].at(-1).getBoundingClientRect().width",
    );
    assert!(bar_width.as_f64() >= Some(6.0), "the outage is only {bar_width} pixels wide in the history bar");
    let before_reconnect = last_identical(cluster.api(0), ["n2", "n3"]);

    cluster.api(2).isolate("1s");
    browser.wait_text("#verdict.same h1", "All 3 members hold the same data.");
    wait_until("n1 learns that n2 and n3 are in sync again", WAIT_TIMEOUT, || {
        let now = last_identical(cluster.api(0), ["n2", "n3"]);
        if now > before_reconnect { Ok(()) } else { Err(now) }
    });
    cluster.assert_everywhere("written", Some("while n3 is away"));
    browser.wait_text(".ribbon", "Degraded for");
    // If n2 has repaired n3, then n1 has no repair to list until one is requested.
    run_cli(cluster.api(0), &["repair", "--peer", "n3"]).expect_code(0);
    browser.wait_text("#repairs table", "n3");
    check_layout_and_screenshot(&browser, "back");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn escapes_html_in_keys_and_values() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    let payload = "\"'><script>window.hacked = 1</script><img src=x onerror=hacked=1>";
    let path = format!("/v1/kv?key={}", crate::support::percent_encode(payload.as_bytes()));
    let headers = [("content-type", payload)];
    assert!(api.send(Method::PUT, &path, &headers, payload).unwrap().is_success());
    for page in [
        "/dashboard/keys".to_owned(),
        format!("/dashboard/key?key={}", crate::support::percent_encode(payload.as_bytes())),
    ] {
        browser.open(api, &page);
        assert!(browser.text("main").contains("<script>window.hacked = 1<"), "{}", browser.text("main"));
        assert!(browser.run_script("return window.hacked ?? null").is_null());
    }
    assert_eq!(browser.text("pre"), payload);
    assert_eq!(browser.run_script("return document.querySelector('#value').value"), payload);
    assert_eq!(browser.take_console_log(), [""; 0]);
    // Scripts must not run when an HTML value is opened directly either, since it has the dashboard's origin.
    let html_headers = [("content-type", "text/html")];
    assert!(
        api.send(Method::PUT, "/v1/kv/page", &html_headers, format!("<p>here</p>{payload}"))
            .unwrap()
            .is_success()
    );
    browser.open(api, "/v1/kv/page");
    browser.wait_text("p", "here");
    assert!(browser.run_script("return window.hacked ?? null").is_null());
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn shows_and_resolves_siblings_and_deletes_key() {
    let cluster = Cluster::start(2, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    browser.open(api, "/dashboard/keys");
    browser.click("#new summary");
    browser.type_text("#name", "menu/today & tomorrow");
    browser.type_text("#value", "soup");
    browser.submit(".write button");
    browser.wait_text("#key pre", "soup");
    let key = "menu/today%20%26%20tomorrow";
    assert_eq!(api.get_text(key).as_deref(), Some("soup"));

    let context_token = api.get(key).header("mangrove-context").unwrap().to_owned();
    api.put_with_context(key, "fish", &context_token);
    api.put_with_context(key, "rice", &context_token);
    browser.open(api, "/dashboard/key?key=menu/today%20%26%20tomorrow");
    browser.wait_text("#key", "2 values were written concurrently");
    check_layout_and_screenshot(&browser, "siblings");
    browser.click(".siblings article:last-child .use");
    assert_eq!(browser.run_script("return document.querySelector('#value').value"), "fish");
    browser.type_text("#value", "fish and rice");
    browser.submit(".write button");
    browser.wait_text("#key pre", "fish and rice");
    assert_eq!(api.siblings(key).values.len(), 1);

    // A form must not overwrite a value that it has not displayed.
    browser.open(api, "/dashboard/keys");
    browser.click("#new summary");
    browser.type_text("#name", "menu/today & tomorrow");
    browser.type_text("#value", "nothing");
    browser.click(".write button");
    browser.wait_text(".write output", "nothing was written. Look at it first.");
    assert_eq!(api.get_text(key).as_deref(), Some("fish and rice"));
    assert!(browser.take_console_log().iter().all(|line| line.contains("412")), "only the 412 may be logged");

    browser.open(api, "/dashboard/keys?prefix=menu/");
    check_layout_and_screenshot(&browser, "keys");
    browser.click(".keys a");
    browser.click("summary");
    browser.submit(".danger");
    browser.wait_text("#key", "This key was deleted.");
    assert_eq!(api.get_text(key), None);
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn edit_form_preserves_content_type_and_expiry() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    let put = |target: &str, headers: &[(&str, &str)], value: &[u8]| {
        assert_eq!(api.send(Method::PUT, target, headers, value.to_vec()).unwrap().status, 201);
    };
    let submit_and_get = |key: &str| {
        browser.submit("#write form button");
        api.get(key)
    };
    put("/v1/kv/lines?ttl=20m", &[("content-type", "text/csv")], b"a,b\r\n1,2\r\n");
    let before = api.get("lines");
    browser.open(api, "/dashboard/key?key=lines");
    assert!(browser.text(".keeps").contains("Keep the current expiry"));
    let after = submit_and_get("lines");
    assert_ne!(before.header("etag"), after.header("etag"));
    assert_eq!((after.text().as_str(), after.header("content-type")), ("a,b\r\n1,2\r\n", Some("text/csv")));
    let expiry_seconds = |response: &Response| {
        response.header("mangrove-expires").unwrap().parse::<jiff::Timestamp>().unwrap().as_second()
    };
    assert!((expiry_seconds(&before) - expiry_seconds(&after)).abs() < 60, "{before:?} {after:?}");
    // Clearing the checkbox removes the expiry.
    browser.click(".keeps input");
    assert_eq!(submit_and_get("lines").header("mangrove-expires"), None);

    put("/v1/kv/plain", &[], b"no type");
    browser.open(api, "/dashboard/key?key=plain");
    browser.type_text("#value", "another");
    let after = submit_and_get("plain");
    assert_eq!(
        (after.text().as_str(), after.header("content-type")),
        ("another", Some("application/octet-stream"))
    );

    put("/v1/kv/binary", &[("content-type", "image/png")], b"\x89PNG\r\n\0");
    browser.open(api, "/dashboard/key?key=binary");
    browser.click("#write form button");
    assert_eq!(browser.run_script("return document.querySelector('#value').validity.valueMissing"), true);
    assert_eq!(api.get("binary").body, b"\x89PNG\r\n\0");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn differences_page_drills_down_to_keys() {
    let cluster = Cluster::start(
        2,
        &["--rumors", "off", "--anti-entropy", "off", "--consistency", "local", "--allow-drills"],
    );
    let browser = Browser::start();
    for number in 0..400 {
        cluster.api(0).put(&format!("here/{number:03}"), "x");
    }
    browser.open(cluster.api(0), "/dashboard/differences");
    browser.submit("#differences button");
    browser.wait_text(".outcome.differs", "16 subranges differ");
    check_layout_and_screenshot(&browser, "differences");
    browser.submit(".tree .range.differs");
    browser.wait_text("#differences table", "present");
    browser.wait_text("#differences table", "missing");
    check_layout_and_screenshot(&browser, "differing-keys");
    assert!(browser.text("#differences tbody th").starts_with("here/"));
    assert_eq!(browser.take_console_log(), [""; 0]);
}

/// Waits until the page has this many elements that match.
#[track_caller]
fn wait_count(browser: &Browser, selector: &str, expected: usize) {
    wait_until(format!("{expected} elements match {selector}"), WAIT_TIMEOUT, || {
        let count = browser.run_script(&format!("return document.querySelectorAll({selector:?}).length"));
        if count == expected { Ok(()) } else { Err(format!("{count}: {}", browser.text("main"))) }
    });
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn tree_of_a_partitioned_member_turns_equal_in_a_repair() {
    let cluster = Cluster::start_for_faults(3, FLAGS);
    let browser = Browser::start();
    (0..300).for_each(|number| drop(cluster.api(0).put(&format!("shared/{number}"), "x")));
    cluster.wait_equal_roots();
    browser.open(cluster.api(0), "/dashboard/differences?peer=n3");
    wait_count(&browser, ".tree .root.same", 1);

    cluster.api(2).isolate("10m");
    let missed: Vec<String> = (0..12).map(|number| format!("missed/<b>{number}")).collect();
    for key in &missed {
        cluster.api(0).put(&crate::support::percent_encode(key.as_bytes()), "x");
    }
    let cells: BTreeSet<u64> =
        missed.iter().map(|key| model::Key::new(key.clone()).unwrap().token().0 >> 56).collect();
    wait_count(&browser, ".tree .cell.differs .cross", cells.len());
    browser.open(cluster.api(0), "/");
    browser.wait_text("#verdict.away h1", "n3 is unreachable.");
    browser.open(cluster.api(0), "/dashboard/differences");
    browser.run_script("document.querySelector('#peer').value = 'n3'");
    browser.submit("#differences button");
    browser.wait_text(".outcome.differs", "n1 has 312 entries in this range, and n3 has 300.");
    check_layout_and_screenshot(&browser, "tree-partition");
    browser.submit(".tree .cell.differs");
    assert!(browser.text("#differences tbody th").starts_with("missed/<b>"));
    check_layout_and_screenshot(&browser, "tree-keys");

    browser.open(cluster.api(0), "/dashboard/differences?peer=n3");
    cluster.api(2).isolate("1s");
    wait_count(&browser, ".tree .differs", 0);
    browser.wait_text(".outcome.same", "312 entries");
    check_layout_and_screenshot(&browser, "tree-repaired");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn cluster_drawing_shows_zones_broken_links_and_relays() {
    let mut cluster = Cluster::new_for_faults(4, &[FLAGS, &["--followers-max", "4"]].concat());
    for (node, zone) in cluster.nodes.iter_mut().zip(["north", "north", "south", "west"]) {
        node.flags.push(format!("--zone={zone}"));
    }
    cluster.start_all();
    let relay = cluster.add_relay("depot-hamburg-harbour-gate-3", &[0], &[]);
    cluster.nodes[relay].start_and_wait();
    let leaf = cluster.add_follower("shop-17", &[relay], &[]);
    cluster.nodes[leaf].start_and_wait();
    let browser = Browser::start();
    browser.open(cluster.api(0), "/dashboard/cluster");
    wait_count(&browser, "#links .link.same", 6);
    wait_count(&browser, "#links .zone", 3);
    browser.wait_text("#relays h2", "2 followers");
    wait_count(&browser, "#relays .branch", 2);

    cluster.api(2).isolate("10m");
    cluster.nodes[leaf].kill9();
    wait_count(&browser, "#links .broken", 3);
    wait_count(&browser, "#links .member.away", 1);
    // The viewed member is at neither end of this link.
    browser.wait_text("#links", "n2 and n3 do not reach each other.");
    wait_count(&browser, "#relays .problem", 2);
    check_layout_and_screenshot(&browser, "cluster-partition");

    cluster.api(2).isolate("1s");
    cluster.nodes[leaf].start_and_wait();
    wait_count(&browser, "#links .link.same", 6);
    wait_count(&browser, "#links .member.same", 4);
    wait_count(&browser, "#relays .problem", 0);
    check_layout_and_screenshot(&browser, "cluster-repaired");
    browser.submit("#relays .branch:last-of-type");
    browser.wait_text("#relays h2", "1 follower below depot-hamburg-harbour-gate-3");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

fn fetch_over_https(cluster: &Cluster, index: usize, token: &str, path: &str, options: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--cacert", "ca.crt", "--oauth2-bearer", token])
        .args(options)
        .current_dir(cluster.temp_dir());
    run(curl.arg(format!("https://{}{path}", cluster.api(index).address)), WAIT_TIMEOUT).stdout_text()
}

/// The member asks its peer with the viewer's token, and verifies the peer with the CA beside its own certificate.
#[test]
fn partitioned_member_is_compared_over_https() {
    let flags = ["--secret-file=secret", "--require-token", "--http-cert=node.pem", "--http-key=node.pem"];
    let mut cluster = Cluster::new_for_faults(2, &[FLAGS, &flags].concat());
    let dir = cluster.temp_dir().to_owned();
    let authority = TestAuthority::new();
    let issued = authority.issue("127.0.0.1", 4096);
    std::fs::write(dir.join("ca.crt"), authority.ca_pem()).unwrap();
    std::fs::write(dir.join("node.pem"), [issued.cert, issued.key].concat()).unwrap();
    run(mangrove().args(["secret", "new", "secret"]).current_dir(&dir), WAIT_TIMEOUT).expect_code(0);
    let operator = operator_token(&dir.join("secret"));
    for node in &mut cluster.nodes {
        let mut command = node.command();
        command.current_dir(&dir);
        node.start_with(command);
    }
    let wait_response = |index: usize, path: &str, options: &[&str], expected: &str| {
        wait_until(format!("{path} has {expected}"), WAIT_TIMEOUT, || {
            let text = fetch_over_https(&cluster, index, &operator, path, options);
            if text.contains(expected) { Ok(()) } else { Err(text) }
        });
    };
    // The first member is a quorum by itself until the second has joined.
    [1, 0].into_iter().for_each(|index| wait_response(index, "/v1/kv/absent?r=quorum", &[], "key-not-found"));
    let new_admin = ["-HContent-Type:application/json", r#"-d{"name": "new", "admin": true}"#];
    let created = fetch_over_https(&cluster, 0, &operator, "/v1/tokens", &new_admin);
    let created: serde_json::Value = serde_json::from_str(&created).unwrap();
    wait_response(0, "/dashboard/differences?peer=n2", &[], "are identical");
    wait_response(
        1,
        "/v1/drills",
        &["-HContent-Type:application/json", r#"-d{"isolate": "10m"}"#],
        "isolated_until",
    );
    wait_response(0, "/dashboard/cluster", &[], "n1 and n2 do not reach each other.");
    wait_response(1, "/v1/kv/only-at-n2", &["-XPUT", "-dx", "-w%{http_code}"], "201");
    wait_response(0, "/dashboard/differences?peer=n2", &[], r#"<th scope="row"><bdi>only-at-n2<"#);
    wait_response(1, "/dashboard/differences?peer=n1", &[], "/dashboard/key?key=only-at-n2");

    wait_response(1, "/v1/tokens/new", &["-XDELETE", "-w%{http_code}"], "204");
    let page = fetch_over_https(
        &cluster,
        0,
        created["token"].as_str().unwrap(),
        "/dashboard/differences?peer=n2",
        &[],
    );
    assert!(page.contains("it does not know your access token"), "{page}");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn pages_are_readable_without_javascript() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    api.put("k", "value");
    browser.set_scripts_enabled(false);
    browser.open(api, "/");
    browser.wait_text("h1", "This cluster has a single member.");
    browser.open(api, "/dashboard/key?key=k");
    browser.wait_text("pre", "value");
    browser.wait_text("#write", "Writing from here needs JavaScript.");
    let is_hidden =
        browser.run_script("return document.querySelector('#write form').getClientRects().length === 0");
    assert_eq!(is_hidden, true);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn sign_in_grants_token_permissions_until_revoked() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    let (api, browser, admin_token) = (cluster.api(0), Browser::start(), operator_token(&secret));
    let access_token =
        run_cli_with_token(&admin_token, api, &["token", "new", "web", "--read", "--write=menu/"])
            .expect_code(0)
            .stdout_text();
    browser.open(api, "/");
    browser.wait_text("h1", "Sign in");
    check_layout_and_screenshot(&browser, "sign-in");
    browser.type_text("#token", "guessed");
    browser.click("#sign-in button");
    browser.wait_text("#sign-in [role=alert]", "The access token is malformed");
    browser.type_text("#token", access_token.trim());
    browser.click("#sign-in button");
    browser.wait_text("body", "You are signed in with the access token web");
    browser.take_console_log();

    let submit_write = |key: &str, expected: &str| {
        browser.open(api, "/dashboard/keys");
        browser.click("#new summary");
        browser.type_text("#name", key);
        browser.type_text("#value", "soup");
        browser.click(".write button");
        browser.wait_text("main", expected);
    };
    submit_write("menu/today", "soup");
    submit_write("other", "It may write only keys that start with 'menu/'");
    browser.open(api, "/");
    cluster.nodes[0].stop();
    browser.wait_text(".stale #stale", "not responding");
    cluster.nodes[0].start_and_wait();
    wait_count(&browser, ".stale", 0);
    run_cli_with_token(&admin_token, api, &["put", "menu/tomorrow", "rice"]).expect_code(0);
    browser.wait_text("#verdict", "its 2 keys");
    run_cli_with_token(&admin_token, api, &["token", "revoke", "web"]).expect_code(0);
    browser.wait_text("#sign-in [role=alert]", "was revoked");
    browser.open(api, "/dashboard/keys");
    browser.wait_text("h1", "Sign in");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn token_reaches_neither_another_port_nor_a_stored_page() {
    let (mut cluster, secret) = start_with_access_tokens(1);
    let (api, browser, admin_token) = (cluster.api(0), Browser::start(), operator_token(&secret));
    let (other, requests) = (Api { address: cluster.ports.next_address() }, Arc::new(Mutex::new(Vec::new())));
    let (runtime, received) = (tokio::runtime::Runtime::new().unwrap(), Arc::clone(&requests));
    let router = axum::Router::new().fallback(async move |request: axum::extract::Request| {
        received.lock().unwrap().push(format!("{request:?}"));
        axum::response::Html("<h1>Other</h1>")
    });
    let listener = runtime.block_on(tokio::net::TcpListener::bind(other.address)).unwrap();
    runtime.spawn(async { axum::serve(listener, router).await });

    browser.open(api, "/dashboard/keys");
    browser.run_script(&format!("document.cookie = 'mangrove-token={admin_token}; Path=/'"));
    browser.navigate("refresh");
    sign_in(&browser, &admin_token);
    browser.open(other, "/");
    let requests = requests.lock().unwrap().concat();
    assert!(requests.contains("user-agent") && !requests.contains(&admin_token), "{requests}");
    let storage =
        browser.run_script("return JSON.stringify([document.cookie, sessionStorage, localStorage])");
    assert_eq!(storage, r#"["",{},{}]"#);

    let page = b"<script>document.title = sessionStorage['mangrove-session']</script>\xff";
    let headers = [("authorization", &*format!("Bearer {admin_token}")), ("content-type", "text/html")];
    assert!(api.send(Method::PUT, "/v1/kv/page", &headers, &page[..]).unwrap().is_success());
    browser.set_download_dir(cluster.temp_dir());
    browser.open(api, "/dashboard/key?key=page");
    browser.run_script(
        "const create = URL.createObjectURL;
         URL.createObjectURL = (blob) => { window.blobType = blob.type; return create(blob); }",
    );
    browser.click("a[download]");
    wait_until("the value is downloaded", WAIT_TIMEOUT, || {
        let file = std::fs::read(cluster.temp_dir().join("page"));
        if file.as_ref().is_ok_and(|bytes| bytes == page) { Ok(()) } else { Err(format!("{file:?}")) }
    });
    assert_eq!(browser.run_script("return window.blobType"), "application/octet-stream");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn session_covers_navigation_and_other_tabs_until_sign_out() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (api, browser, admin_token) = (cluster.api(0), Browser::start(), operator_token(&secret));
    let authorization = format!("Bearer {admin_token}");
    for number in 0..60 {
        let target = format!("/v1/kv/dish-{number:02}");
        assert!(
            api.send(Method::PUT, &target, &[("authorization", &authorization)], "soup")
                .unwrap()
                .is_success()
        );
    }
    browser.open(api, "/dashboard/keys");
    sign_in(&browser, &admin_token);
    browser.type_text("#search", "dish");
    browser.submit("#keys button");
    browser.run_script("scrollTo(0, 500)");
    wait_until("the position is saved", WAIT_TIMEOUT, || {
        match browser.run_script("return history.state?.scrollY") {
            position if position == 500 => Ok(()),
            position => Err(position.to_string()),
        }
    });
    browser.navigate("refresh");
    assert_eq!(browser.run_script("return scrollY"), 500);
    browser.submit(".keys a");
    browser.wait_text("#key pre", "soup");
    check_layout_and_screenshot(&browser, "signed-in");
    browser.navigate("back");
    browser.wait_text("#result", "60 matches");
    let log = browser.take_console_log();
    assert!(log.iter().all(|line| line.contains("status of 401") || line.contains("[DOM]")), "{log:?}");

    let first_window = browser.add_window();
    browser.open(api, "/docs/#/cluster/cluster");
    wait_count(&browser, ".execute", 1);
    wait_until("the request has the token", WAIT_TIMEOUT, || {
        browser.run_script("document.querySelector('.execute').click()");
        let text = browser.text(".live-responses-table");
        if text.contains(r#""members""#) { Ok(()) } else { Err(text) }
    });
    assert!(!browser.text("body").contains(&admin_token));
    browser.save_screenshot("docs");
    // This window misses the sign-out, because it shows no page that has a script.
    browser.open(api, "/healthz");

    let second_window = browser.add_window();
    browser.open(api, "/dashboard/conflicts");
    browser.wait_text("footer", "You are signed in");
    browser.submit("footer button");
    browser.wait_text("h1", "Sign in");
    browser.switch_window(&first_window);
    browser.wait_text("h1", "Sign in");
    browser.navigate("forward");
    browser.wait_text("h1", "Sign in");
    browser.switch_window(&second_window);
    browser.open(api, "/");
    assert_eq!(
        browser.run_script("return [sessionStorage.length, document.title]"),
        serde_json::json!([0, "Sign in"])
    );
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn missing_follower_is_counted_and_can_be_searched() {
    let mut cluster = Cluster::start(1, &["--followers-max", "4"]);
    for name in ["depot-hamburg-harbour-gate-3", "shop-17"] {
        let index = cluster.add_follower(name, &[0], &["--zone", "north"]);
        cluster.nodes[index].start_and_wait();
    }
    let browser = Browser::start();
    run_cli(cluster.api(0), &["followers", "wait"]).expect_code(0);
    cluster.nodes[2].kill9();
    browser.open(cluster.api(0), "/");
    browser.wait_text("#fleet", "1 follower is missing.");
    browser.click("#fleet .note a");
    assert!(!browser.wait_text("#roster tbody", "shop-17").contains("depot"));
    browser.open(cluster.api(0), "/dashboard/followers");
    check_layout_and_screenshot(&browser, "followers");
    browser.emulate(PHONE.0, PHONE.1, "light");
    let label_offsets = browser.run_script(
        "const middle = (element) => { const box = element.getBoundingClientRect(); return box.top + box.height / 2; };
         return [...document.querySelectorAll('label')].map(label => Math.round(Math.abs(middle(label) - middle(label.control))))",
    );
    assert_eq!(label_offsets, serde_json::json!([0, 0, 0]), "each label must stand beside its field");
    browser.type_text("#name", "HAMBURG");
    browser.click("#roster button");
    wait_until("only the match is listed", WAIT_TIMEOUT, || match browser.text("#roster tbody") {
        text if text.contains("depot") && !text.contains("shop") => Ok(()),
        text => Err(text),
    });
}

/// Returns the text of every element that matches.
fn texts(browser: &Browser, selector: &str) -> Vec<String> {
    let script = format!("return [...document.querySelectorAll({selector:?})].map(cell => cell.innerText)");
    serde_json::from_value(browser.run_script(&script)).unwrap()
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn hashes_and_sets_are_tables() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    let long_text = "é".repeat(3_000);
    for (field, value) in [
        ("東京", "<b>east</b>".as_bytes()),
        ("full name", b"Ada"),
        ("icon", b"\x89PNG"),
        ("", b""),
        ("notes & more", long_text.as_bytes()),
    ] {
        api.put(&format!("user?field={}", crate::support::percent_encode(field.as_bytes())), value.to_vec());
    }
    for element in ["%3Ci%3E", "a%E2%80%AEb", "caf%C3%A9"] {
        api.put(&format!("tags?element={element}"), "");
    }
    browser.open(api, "/dashboard/keys");
    assert_eq!(texts(&browser, ".keys td:nth-child(3)"), ["set", "hash"]);
    browser.open(api, "/dashboard/key?key=tags");
    assert_eq!(texts(&browser, ".collection tr"), ["3 elements", "<i>", "a%E2%80%AEb", "café"]);
    check_layout_and_screenshot(&browser, "set");
    browser.open(api, "/dashboard/key?key=user");
    assert_eq!(
        texts(&browser, ".collection tbody th"),
        ["(empty)", "full name", "icon", "notes & more", "東京"]
    );
    let mut values = texts(&browser, ".collection td");
    assert!(values.remove(3).starts_with(&format!("{}…", "é".repeat(256))));
    assert_eq!(values, ["(empty)", "Ada", "89 50 4e 47", "<b>east</b>"]);
    let link = browser.run_script("return document.querySelector('.collection a').getAttribute('href')");
    assert_eq!(api.fetch(link.as_str().unwrap()).unwrap().text(), long_text);
    check_layout_and_screenshot(&browser, "hash");
    browser.type_text("#value", "plain");
    browser.submit(".write button");
    browser.wait_text("#key pre", "plain");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn new_key_is_created_in_the_open_folder() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    for folder in ["folder/", "caf%C3%A9%20100%25/", "%FF%0A/"] {
        browser.open(api, &format!("/dashboard/keys?prefix={folder}"));
        browser.click("#new summary");
        browser.run_script("document.querySelector('#name').value += 'new key'");
        browser.type_text("#value", "soup");
        browser.submit(".write button");
        browser.wait_text("#key pre", "soup");
        assert_eq!(api.get_text(&format!("{folder}new%20key")).as_deref(), Some("soup"));
    }
}

/// Follows the links to further pages, and returns the keys of all pages.
fn keys_of_all_pages(browser: &Browser, api: Api) -> Vec<String> {
    let mut keys = Vec::new();
    loop {
        let page = texts(browser, ".keys tbody th");
        assert!(page.len() <= 100);
        keys.extend(page);
        let next = browser.run_script("return document.querySelector('[rel=next]')?.getAttribute('href')");
        let Some(next) = next.as_str() else { return keys };
        browser.open(api, next);
    }
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn search_finds_keys_in_all_folders() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    for number in 0..120 {
        api.put(&format!("shops/{number:03}/Men%C3%BC%20%26%20prices"), "soup");
        api.put(&format!("shops/{number:03}/hours"), "9 to 5");
    }
    browser.open(api, "/dashboard/keys");
    browser.type_text("#search", "MENÜ &");
    browser.click("#keys button");
    browser.wait_text("#result", "100 matches among the first 200 keys");
    let expected: Vec<String> = (0..120).map(|number| format!("shops/{number:03}/Menü & prices")).collect();
    assert_eq!(keys_of_all_pages(&browser, api), expected);
    browser.type_text("#prefix", "shops/01");
    browser.click("#keys button");
    browser.wait_text("#result", "10 matches among 20 keys");
    check_layout_and_screenshot(&browser, "search");
    browser.click(".keys a");
    browser.wait_text("#key h1", "shops/010/Menü & prices");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn conflicts_of_a_partition_are_counted_listed_and_resolved() {
    let cluster = Cluster::start_for_faults(2, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    browser.open(api, "/");
    assert_eq!(browser.text("#conflict-note"), "");
    cluster.api(1).isolate("10m");
    let keys: Vec<String> = (0..130).map(|number| format!("menu/{number:03}")).collect();
    for key in &keys {
        api.put(key, "fish");
        cluster.api(1).put(key, "rice");
    }
    api.put("menu/agreed", "soup");
    cluster.heal(1);
    browser.wait_text("#conflict-note", "130 keys have conflicts");
    check_layout_and_screenshot(&browser, "overview-conflicts");
    browser.click("#conflict-note a");
    browser.wait_text("#conflicts", "2 siblings");
    let mut listed = keys_of_all_pages(&browser, api);
    listed.sort();
    assert_eq!(listed, keys);
    browser.open(api, "/dashboard/conflicts?prefix=menu/00");
    check_layout_and_screenshot(&browser, "conflicts");
    browser.click(".keys a");
    browser.wait_text("#key", "2 values were written concurrently");
    browser.submit(".write button");
    browser.wait_text("#write", "Replace the value");
    browser.open(api, "/dashboard/conflicts?prefix=menu/00");
    browser.wait_text("#conflicts", "129 keys have conflicts");
    assert_eq!(keys_of_all_pages(&browser, api), keys[1..10]);
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn lists_show_only_keys_that_the_token_may_read() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (api, browser, admin_token) = (cluster.api(0), Browser::start(), operator_token(&secret));
    let arguments = ["token", "new", "key-reader", "--read=c/d/", "--read=a/", "--read=a/b/"];
    let access_token = run_cli_with_token(&admin_token, api, &arguments).expect_code(0).stdout_text();
    let authorization = format!("Bearer {admin_token}");
    for key in ["a/b/key", "b/key", "c/d/key", "c/key"].repeat(2) {
        let target = format!("/v1/kv/{key}?add=true");
        assert!(
            api.send(Method::PUT, &target, &[("authorization", &authorization)], "").unwrap().is_success()
        );
    }
    browser.open(api, "/");
    browser.type_text("#token", access_token.trim());
    browser.click("#sign-in button");
    browser.wait_text("body", "You are signed in");
    for (page, expected) in [
        ("keys", &["a/", "c/d/"][..]),
        ("keys?search=key", &["a/b/key", "c/d/key"]),
        ("keys?search=key&start=b", &["c/d/key"]),
        ("conflicts", &["a/b/key", "c/d/key"]),
        ("conflicts?prefix=c", &["c/d/key"]),
    ] {
        browser.open(api, &format!("/dashboard/{page}"));
        assert_eq!(keys_of_all_pages(&browser, api), expected, "{page}");
    }
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn key_page_shows_diffs_and_undoes_a_change() {
    let (mut cluster, browser) = (Cluster::start(2, &["--history-prefix=flags/"]), Browser::start());
    let (api, good) = (cluster.api(0), "theme = dark\nlimit = 10");
    cluster.api(1).put("flags/ui?w=all", good);
    cluster.api(1).put("flags/ui?w=all", "theme = dark\nlimit = <b>0");
    browser.open(api, "/dashboard/key?key=flags/ui");
    browser.wait_text(".change del", "- limit = 10");
    browser.wait_text(".change ins", "+ limit = <b>0");
    browser.click(".change:last-of-type summary");
    check_layout_and_screenshot(&browser, "key-history");
    browser.click(".change summary");
    browser.submit(".change button");
    browser.wait_text(".change strong", "undo");
    cluster.wait_everywhere("flags/ui", Some(good));
    browser.click(".change:last-of-type summary");
    browser.submit(".change:last-of-type button");
    cluster.wait_everywhere("flags/ui", None);
    browser.open(api, "/dashboard/key?key=other");
    browser.wait_text("#history", "--history-prefix");
    cluster.nodes[1].stop();
    browser.open(api, "/dashboard/key?key=flags/ui");
    browser.wait_text("#history", "incomplete. n2 did not respond");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
fn every_page_asks_for_a_token_and_only_admins_see_the_tokens() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (api, admin_token) = (cluster.api(0), operator_token(&secret));
    let get = |token: &str, path: &str| {
        api.send(Method::GET, path, &[("authorization", &format!("Bearer {}", token.trim()))], "").unwrap()
    };
    let overview = get(&admin_token, "/").text();
    let links = overview.split("<a href=\"").skip(1).filter_map(|rest| rest.split('"').next());
    let paths: Vec<&str> = links.filter(|path| path.starts_with('/')).collect();
    assert!(paths.contains(&"/dashboard/followers") && paths.contains(&"/dashboard/tokens"), "{paths:?}");
    for path in paths {
        let page = api.fetch(path).unwrap();
        assert!(page.status == 401 && page.text().contains("Sign in"), "{path}: {}", page.text());
    }
    let reader = run_cli_with_token(&admin_token, api, &["token", "new", "web", "--read"])
        .expect_code(0)
        .stdout_text();
    assert!(!get(&reader, "/").text().contains("/dashboard/tokens"));
    assert_eq!(get(&reader, "/dashboard/tokens").status, 403);
}

fn sign_in(browser: &Browser, access_token: &str) {
    browser.wait_text("h1", "Sign in");
    browser.type_text("#token", access_token);
    browser.click("#sign-in button");
    browser.wait_text("body", "You are signed in");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn admin_creates_and_revokes_a_token() {
    let (cluster, secret) = start_with_access_tokens(1);
    let (api, browser) = (cluster.api(0), Browser::start());
    browser.open(api, "/");
    sign_in(&browser, &operator_token(&secret));
    browser.open(api, "/dashboard/tokens");
    browser.click("#new summary");
    for (field, text) in [("#name", "web"), ("#read", "*"), ("#write", "<b> ü/\n\nmenu/\n"), ("#ttl", "soon")]
    {
        browser.type_text(field, text);
    }
    browser.click("#new button");
    browser.wait_text("#new output", "duration");
    browser.type_text("#ttl", "60h");
    browser.click("#new button");
    browser.wait_text("#tokens", "in 2 days");
    assert_eq!(texts(&browser, "#tokens td div"), ["read all keys", "write <b> ü/…", "write menu/…"]);
    let access_token = browser.text("#created pre");
    let put = |key| run_cli_with_token(&access_token, api, &["put", key, "v"]).status.success();
    assert_eq!([put("<b> ü/a"), put("other")], [true, false]);
    browser.click("#tokens summary");
    check_layout_and_screenshot(&browser, "tokens");
    browser.submit("#tokens .danger");
    browser.wait_text("#tokens", "no tokens");
    assert!(!put("menu/a"));

    browser.click("#new summary");
    for (holder, right) in
        [("agent", "report"), ("leaf", "follow"), ("relay", "follow\nrelay"), ("admin", "administer")]
    {
        browser.type_text("#name", holder);
        browser.click(&format!("option[value={holder}]"));
        browser.click("#new button");
        browser.wait_text("#tokens", right);
    }
    browser.type_text("#name", "oslo");
    browser.click("option[value=leaf]");
    browser.type_text("#scope", "flags/\nsites/oslo/");
    browser.click("#new button");
    browser.wait_text("#tokens", "follow flags/…\nfollow sites/oslo/…");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn revocation_without_a_majority_shows_a_warning() {
    let (mut cluster, secret) = start_with_access_tokens(2);
    let (api, browser, admin_token) = (cluster.api(0), Browser::start(), operator_token(&secret));
    run_cli_with_token(&admin_token, api, &["token", "new", "web"]).expect_code(0);
    cluster.nodes[1].stop();
    browser.open(api, "/");
    sign_in(&browser, &admin_token);
    browser.open(api, "/dashboard/tokens");
    browser.click("#tokens summary");
    browser.click("#tokens .danger");
    browser.wait_text("#tokens output", "No majority has confirmed");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn link_to_another_member_uses_the_session_there() {
    let (cluster, secret) = start_with_access_tokens(2);
    let (browser, admin_token) = (Browser::start(), operator_token(&secret));
    browser.open(cluster.api(1), "/");
    sign_in(&browser, &admin_token);
    // For a browser, `localhost` is another site than `127.0.0.1`.
    browser.run_script(&format!("location.assign('http://localhost:{}/')", cluster.api(0).address.port()));
    sign_in(&browser, &admin_token);
    browser.wait_text("#members a", "n2");
    browser.click("#members a");
    browser.wait_text("header", "Mangrove on n2");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn key_list_shows_values_and_expiry_below_a_form_that_checks_json() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    api.put("key-binary", b"\x89PNG".to_vec());
    api.put("key-long", "東".repeat(1_000));
    api.put("key-session?ttl=60h", "<b>Ada</b>");
    for page in ["/dashboard/keys?search=key", "/dashboard/keys"] {
        browser.open(api, page);
        assert_eq!(texts(&browser, ".excerpt"), [&format!("{}…", "東".repeat(26)), "<b>Ada</b>"]);
        assert_eq!(texts(&browser, ".keys td:last-child small"), ["expires in 2 days"]);
    }
    assert!(browser.text("#new ~ .scrolls").contains("key-long"), "the form must precede the keys");
    browser.click("#new summary");
    for (field, text) in [("#name", "flag"), ("#value", r#"{"enabled":tru"#), ("#type", "application/json")] {
        browser.type_text(field, text);
    }
    browser.click(".write button");
    browser.wait_text(".write output", "not valid JSON");
    assert_eq!(api.get_text("flag"), None);
    check_layout_and_screenshot(&browser, "values");
    browser.submit(".write output button");
    browser.wait_text("#key pre", r#"{"enabled":tru"#);
    browser.type_text("#value", r#"{"enabled":true}"#);
    browser.submit(".write button");
    browser.wait_text("#key pre", "true}");
    assert_eq!(browser.take_console_log(), [""; 0]);
}

#[test]
fn key_browser_shows_the_quotas_of_its_folder() {
    let cluster = Cluster::start(1, &[]);
    for (prefix, limit) in [("shops/", "3MiB"), ("shops/01/cache/", "5MiB"), ("flags/", "7MiB")] {
        run_cli(cluster.api(0), &["quota", "set", prefix, limit]).expect_code(0);
    }
    let page = cluster.api(0).fetch("/dashboard/keys?prefix=shops/01/").unwrap().text();
    let (_, quotas) = page.split_once("<h2>Quotas</h2>").expect(&page);
    assert!(quotas.contains(">shops/<") && quotas.contains(">shops/01/cache/<"), "{quotas}");
    assert!(!quotas.contains("flags/"), "{quotas}");
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn seventh_window_of_a_node_loads_and_updates() {
    let cluster = Cluster::start(1, FLAGS);
    let browser = Browser::start();
    for _ in 0..7 {
        browser.add_window();
        browser.open(cluster.api(0), "/");
        browser.wait_text("#verdict", "is the only member");
    }
    cluster.api(0).put("a", "");
    cluster.api(0).put("b", "");
    browser.wait_text("#verdict", "its 2 keys");
}

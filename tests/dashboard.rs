//! The dashboard in a real browser, on real nodes.
//!
//! `SCREENSHOTS=FOLDER cargo test -p mangrove --test system dashboard:: -- --ignored` keeps pictures of it.

use crate::support::{Answer, Api, Browser, Cluster, SOON, asking, by, operators_token, until};
use hyper::Method;

const FLAGS: &[&str] = &["--repair-interval", "200ms", "--allow-drills"];
const PHONE: (u32, u32) = (390, 844);
const DESK: (u32, u32) = (1_280, 800);

/// Pictures of the page that is open, as people may see it.
fn pictures(browser: &Browser, name: &str) {
    for (screen, size) in [("phone", PHONE), ("desk", DESK)] {
        for scheme in ["light", "dark"] {
            browser.look(size, scheme);
            let wide = browser.run("return document.documentElement.scrollWidth - innerWidth");
            assert!(wide.as_i64() <= Some(0), "{name} is wider than a {screen}: {wide}");
            let cut = browser.run(
                "return [...document.querySelectorAll('.scrolls')].filter(box => box.scrollWidth > box.clientWidth).map(box => box.textContent)",
            );
            assert_eq!(cut, serde_json::json!([]), "{name} has a table that is cut off on a {screen}");
            browser.picture(&format!("{name}-{screen}-{scheme}"));
        }
    }
}

/// When two members were last proven identical, as a node tells it.
fn identical(api: Api, names: [&str; 2]) -> String {
    let told = api.fetch("/v1/cluster/agreement").unwrap().json();
    let pair = |pair: &&serde_json::Value| {
        names.iter().all(|name| pair["names"].as_array().unwrap().iter().any(|one| one == name))
    };
    told["pairs"].as_array().unwrap().iter().find(pair).unwrap()["last_identical"]
        .as_str()
        .unwrap_or("")
        .to_owned()
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn the_page_turns_when_a_node_is_cut_off_and_proves_agreement_once_it_is_back() {
    let cluster = Cluster::start(3, FLAGS);
    let browser = Browser::start();
    for number in 0..300 {
        cluster.api(0).put(&format!("service/{number:03}"), "up");
    }
    browser.open(cluster.api(0), "/");
    browser.wait_text("#verdict.same h1", "All 3 members hold the same data.");
    browser.wait_text("#verdict", "is proven to be on each of them");
    assert!(browser.text("#agreement td.same").contains('s'));
    pictures(&browser, "same");

    // By itself, with nobody touching it; and what was focused stays so.
    browser.run("document.querySelector('#members a').focus()");
    cluster.api(2).isolate("25s");
    browser.wait_text("#verdict.away h1", "n3 does not answer.");
    cluster.api(0).put("written", "while n3 is away");
    browser.wait_text("#verdict", "n1 and n2 hold the same data.");
    assert_eq!(browser.run("return document.activeElement.textContent"), "n2");
    pictures(&browser, "away");
    browser.look(PHONE, "light");
    let red = browser
        .run("return [...document.querySelectorAll('.ribbon .away')].at(-1).getBoundingClientRect().width");
    assert!(red.as_f64() >= Some(6.0), "the history bar shows the absence in {red} pixels");
    let cut = identical(cluster.api(0), ["n2", "n3"]);

    browser.wait_text("#verdict.same h1", "All 3 members hold the same data.");
    until("n1 has heard that n2 and n3 are identical again", SOON, || {
        let now = identical(cluster.api(0), ["n2", "n3"]);
        if now > cut { Ok(()) } else { Err(now) }
    });
    cluster.assert_everywhere("written", Some("while n3 is away"));
    browser.wait_text(".ribbon", "Trouble for");
    browser.wait_text("#repairs table", "n3");
    pictures(&browser, "back");
    assert_eq!(browser.console(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn what_is_hostile_is_shown_and_never_run() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    let hostile = "\"'><script>window.hacked = 1</script><img src=x onerror=hacked=1>";
    let path = format!("/v1/kv?key={}", crate::support::encoded(hostile.as_bytes()));
    let kind = [("content-type", hostile)];
    assert!(api.send(Method::PUT, &path, &kind, hostile).unwrap().is_success());
    for page in [
        "/dashboard/keys".to_owned(),
        format!("/dashboard/key?key={}", crate::support::encoded(hostile.as_bytes())),
    ] {
        browser.open(api, &page);
        assert!(browser.text("main").contains("<script>window.hacked = 1<"), "{}", browser.text("main"));
        assert!(browser.run("return window.hacked ?? null").is_null());
    }
    assert_eq!(browser.text("pre"), hostile);
    assert_eq!(browser.run("return document.querySelector('#value').value"), hostile);
    assert_eq!(browser.console(), [""; 0]);
    // Nor where a value is opened by itself, under the address of the pages.
    let html = [("content-type", "text/html")];
    assert!(
        api.send(Method::PUT, "/v1/kv/page", &html, format!("<p>here</p>{hostile}")).unwrap().is_success()
    );
    browser.open(api, "/v1/kv/page");
    browser.wait_text("p", "here");
    assert!(browser.run("return window.hacked ?? null").is_null());
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn siblings_are_seen_side_by_side_and_resolved_and_a_key_is_deleted() {
    let cluster = Cluster::start(2, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    browser.open(api, "/dashboard/keys");
    browser.write("#name", "menu/today & tomorrow");
    browser.write("#value", "soup");
    browser.click(".write button");
    browser.wait_text("#key pre", "soup");
    let key = "menu/today%20%26%20tomorrow";
    assert_eq!(api.text(key).as_deref(), Some("soup"));

    let seen = api.get(key).header("mangrove-context").unwrap().to_owned();
    api.put_over(key, "fish", &seen);
    api.put_over(key, "rice", &seen);
    browser.open(api, "/dashboard/key?key=menu/today%20%26%20tomorrow");
    browser.wait_text("#key", "2 values were written at the same time");
    pictures(&browser, "siblings");
    browser.click(".siblings article:last-child .use");
    assert_eq!(browser.run("return document.querySelector('#value').value"), "fish");
    browser.write("#value", "fish and rice");
    browser.click(".write button");
    browser.wait_text("#key pre", "fish and rice");
    assert_eq!(api.siblings(key).values.len(), 1);

    // A form that has not shown what is there does not replace it.
    browser.open(api, "/dashboard/keys");
    browser.write("#name", "menu/today & tomorrow");
    browser.write("#value", "nothing");
    browser.click(".write button");
    browser.wait_text(".write output", "nothing was written. Look at it first.");
    assert_eq!(api.text(key).as_deref(), Some("fish and rice"));
    assert!(browser.console().iter().all(|line| line.contains("412")), "the refusal alone");

    browser.open(api, "/dashboard/keys?prefix=menu/");
    pictures(&browser, "keys");
    browser.click(".keys a");
    browser.click("summary");
    browser.click(".danger");
    browser.wait_text("#key", "It was deleted.");
    assert_eq!(api.text(key), None);
    assert_eq!(browser.console(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn what_a_form_writes_changes_nothing_else_of_a_value() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    let put = |target: &str, headers: &[(&str, &str)], value: &[u8]| {
        assert_eq!(api.send(Method::PUT, target, headers, value.to_vec()).unwrap().status, 201);
    };
    let written = |key: &str| {
        browser.click("#write form button");
        // Where it was written the page is loaded again.
        browser.wait_text("#key", "written just now");
        api.get(key)
    };
    put("/v1/kv/lines?ttl=20m", &[("content-type", "text/csv")], b"a,b\r\n1,2\r\n");
    let before = api.get("lines");
    browser.open(api, "/dashboard/key?key=lines");
    assert!(browser.text(".keeps").contains("It expires as before"));
    let after = written("lines");
    assert_ne!(before.header("etag"), after.header("etag"));
    assert_eq!((after.text().as_str(), after.header("content-type")), ("a,b\r\n1,2\r\n", Some("text/csv")));
    let seconds = |answer: &Answer| {
        answer.header("mangrove-expires").unwrap().parse::<jiff::Timestamp>().unwrap().as_second()
    };
    assert!((seconds(&before) - seconds(&after)).abs() < 60, "{before:?} {after:?}");
    // Unless somebody says otherwise.
    browser.click(".keeps input");
    assert_eq!(written("lines").header("mangrove-expires"), None);

    put("/v1/kv/plain", &[], b"no type");
    browser.open(api, "/dashboard/key?key=plain");
    browser.write("#value", "another");
    let after = written("plain");
    assert_eq!(
        (after.text().as_str(), after.header("content-type")),
        ("another", Some("application/octet-stream"))
    );

    put("/v1/kv/binary", &[("content-type", "image/png")], b"\x89PNG\r\n\0");
    browser.open(api, "/dashboard/key?key=binary");
    browser.click("#write form button");
    assert_eq!(browser.run("return document.querySelector('#value').validity.valueMissing"), true);
    assert_eq!(api.get("binary").body, b"\x89PNG\r\n\0");
    assert_eq!(browser.console(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn where_two_members_differ_is_found_down_to_the_key() {
    let cluster = Cluster::start(2, &["--rumors", "off", "--anti-entropy", "off", "--allow-drills"]);
    let browser = Browser::start();
    for number in 0..400 {
        cluster.api(0).put(&format!("here/{number:03}"), "x");
    }
    browser.open(cluster.api(0), "/dashboard/differences");
    browser.click("#differences button");
    browser.wait_text(".outcome.differs", "16 parts differ");
    pictures(&browser, "differences");
    browser.click(".strip .differs a");
    browser.wait_text("#differences table", "has it");
    browser.wait_text("#differences table", "lacks it");
    pictures(&browser, "differing-keys");
    assert!(browser.text("#differences tbody th").starts_with("here/"));
    assert_eq!(browser.console(), [""; 0]);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn without_scripts_the_pages_can_be_read() {
    let cluster = Cluster::start(1, FLAGS);
    let (api, browser) = (cluster.api(0), Browser::start());
    api.put("k", "value");
    browser.scripts(false);
    browser.open(api, "/");
    browser.wait_text("h1", "One member, and nobody to agree with.");
    browser.open(api, "/dashboard/key?key=k");
    browser.wait_text("pre", "value");
    browser.wait_text("#write", "Writing from here needs JavaScript.");
    let is_hidden = browser.run("return document.querySelector('#write form').getClientRects().length === 0");
    assert_eq!(is_hidden, true);
}

#[test]
#[ignore = "needs Chromium: .ci/run browser"]
fn who_signs_in_may_do_what_the_token_allows_until_it_is_revoked() {
    let (cluster, secret) = asking(1);
    let (api, browser, operator) = (cluster.api(0), Browser::start(), operators_token(&secret));
    let token = by(&operator, api, &["token", "new", "web", "--read", "--write=menu/"]).expect(0).text();
    browser.open(api, "/");
    browser.wait_text("h1", "Sign in");
    pictures(&browser, "sign-in");
    browser.write("#token", "guessed");
    browser.click("#sign-in button");
    browser.wait_text("#sign-in [role=alert]", "no access token of this cluster");
    browser.write("#token", token.trim());
    browser.click("#sign-in button");
    browser.wait_text("body", "You are signed in by the access token web");
    assert_eq!(browser.run("return document.cookie"), "");
    browser.console();

    let writes = |key: &str, says: &str| {
        browser.open(api, "/dashboard/keys");
        browser.write("#name", key);
        browser.write("#value", "soup");
        browser.click(".write button");
        browser.wait_text("main", says);
    };
    writes("menu/today", "soup");
    writes("other", "It may write what begins with 'menu/'");
    by(&operator, api, &["token", "revoke", "web"]).expect(0);
    browser.open(api, "/dashboard/keys");
    browser.wait_text("h1", "Sign in");
}

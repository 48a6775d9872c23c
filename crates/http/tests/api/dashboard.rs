//! Tests the dashboard's pages, including their content security policy and the escaping of keys and values.

use test_support::fake::{InjectedFailure, sample_fleet_view};
use test_support::router::TestApi;

const XSS_PAYLOAD: &str = "\"'><script>alert(1)</script><img src=x onerror=alert(1)>";

/// Percent-encodes every byte of `text` for use in a query string.
fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[tokio::test]
async fn picker_selects_the_peer_by_name_or_id() {
    let api = TestApi::new();
    let cluster = api.get("/v1/cluster").await.json();
    let peer = cluster["members"].as_array().unwrap().iter().find(|member| member["name"] == "b").unwrap();
    for name_or_id in ["b", peer["id"].as_str().unwrap()] {
        let page = api.get(&format!("/dashboard/differences?peer={name_or_id}")).await.text();
        assert!(page.contains("<option selected>b</option>"), "{page}");
    }
}

#[tokio::test]
async fn every_page_has_strict_content_security_policy() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "1").await;
    for (path, expected_text) in [
        ("/", "<h1>"),
        ("/?member=b", ">b<"),
        ("/dashboard/keys", ">a<"),
        ("/dashboard/key?key=a", "<pre"),
        ("/dashboard/key?key=none", "Nothing is stored"),
        ("/dashboard/differences", "Compare"),
        ("/dashboard/differences?peer=b", "missing"),
    ] {
        let response = api.get(path).await;
        assert_eq!(
            (response.status.as_u16(), response.header("content-type")),
            (200, Some("text/html; charset=utf-8")),
            "{path}"
        );
        assert!(response.text().contains(expected_text), "{path}: {}", response.text());
        let policy = response.header("content-security-policy").unwrap();
        assert!(
            policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"),
            "{policy}"
        );
        assert!(!policy.contains("unsafe"), "{policy}");
        // The policy blocks these constructs, so the pages must not depend on them.
        for forbidden in [" style=", "<style", " onclick", "javascript:", "src=\"http"] {
            assert!(!response.text().contains(forbidden), "{path} has {forbidden}");
        }
        for asset_path in
            response.text().split('"').filter(|text| text.starts_with("/dashboard/") && text.contains("."))
        {
            let asset = api.get(asset_path).await;
            assert_eq!(
                (asset.status.as_u16(), asset.header("x-content-type-options")),
                (200, Some("nosniff"))
            );
        }
    }
    api.get("/dashboard/nothing").await.assert_problem(404, "no-such-route");
    api.get("/?x=1").await.assert_problem(400, "unknown-parameter");
    api.call("POST", "/", &[], "").await.assert_problem(405, "method-not-allowed");
}

#[tokio::test]
async fn escapes_keys_values_and_content_types() {
    let api = TestApi::new();
    let path = format!("/v1/kv?key={}", percent_encode(XSS_PAYLOAD));
    assert_eq!(api.call("PUT", &path, &[("content-type", XSS_PAYLOAD)], XSS_PAYLOAD).await.status, 201);
    api.fake.add_sibling(XSS_PAYLOAD.as_bytes(), b"</textarea><script>", Some(XSS_PAYLOAD));
    let key = percent_encode(XSS_PAYLOAD);
    for path in [
        "/dashboard/keys".to_owned(),
        format!("/dashboard/keys?prefix={key}"),
        format!("/dashboard/keys?search={key}"),
        format!("/dashboard/conflicts?prefix={key}"),
        format!("/dashboard/key?key={key}"),
        format!("/dashboard/differences?peer={key}"),
        "/dashboard/differences?peer=b".to_owned(),
        format!("/?member={key}"),
    ] {
        let page = api.get(&path).await.text();
        assert!(page.contains("&lt;script&gt;") || page.contains("%3Cscript%3E"), "{path}: {page}");
        assert!(!page.contains("<img"), "{path}: {page}");
        assert_eq!(page.matches("<textarea").count(), page.matches("</textarea>").count(), "{path}: {page}");
        assert_eq!(page.matches("<script").count(), 2, "{path}: {page}");
    }
}

#[tokio::test]
async fn edit_form_preserves_value_exactly() {
    let api = TestApi::new();
    api.put("/v1/kv/a", "\nfirst line empty").await;
    let page = api.get("/dashboard/key?key=a").await.text();
    // HTML parsers drop the first newline in `<pre>` and `<textarea>`, so both need an extra one.
    assert_eq!(page.matches(">\n\nfirst line empty</").count(), 2, "{page}");
    // Forms normalize line endings. The `data-crlf` attribute makes the script restore them.
    api.put("/v1/kv/b", "a\r\nb\r\n").await;
    let page = api.get("/dashboard/key?key=b").await.text();
    assert!(page.contains(" data-crlf") && page.contains(">\na\r\nb\r\n</textarea>"), "{page}");
    // A form cannot round-trip these values. The editor starts empty and requires input, so that a single
    // click cannot overwrite them.
    for value in ["a\r\nb\n", "a\rb", "a\0b"] {
        api.put("/v1/kv/c", value).await;
        let page = api.get("/dashboard/key?key=c").await.text();
        assert!(!page.contains("Edit this value") && page.contains(">\n</textarea>"), "{value:?}: {page}");
        assert!(
            page.contains(" required placeholder=\"The current value cannot be edited as text"),
            "{value:?}: {page}"
        );
    }
}

#[tokio::test]
async fn edit_form_preserves_content_type_and_expiry() {
    let api = TestApi::new();
    api.call("PUT", "/v1/kv/a?ttl=10000d", &[("content-type", "a/b")], "v").await;
    let page = api.get("/dashboard/key?key=a").await.text();
    assert!(page.contains("data-kind=\"a/b\"") && page.contains("name=\"type\" value=\"a/b\""), "{page}");
    assert!(page.contains("data-until=\"2051-") && page.contains("data-left=\""), "{page}");
    // The form adds no content type or expiry to a value that has neither.
    api.put("/v1/kv/a", "v").await;
    let page = api.get("/dashboard/key?key=a").await.text();
    assert!(!page.contains("data-kind") && !page.contains("data-left"), "{page}");
    assert!(page.contains("name=\"type\" maxlength"), "{page}");
    assert!(api.get("/dashboard/keys").await.text().contains("name=\"type\" value=\"text/plain\""));
}

#[tokio::test]
async fn renders_errors_as_html_pages() {
    let api = TestApi::new();
    let missing_key = api.get("/dashboard/key").await;
    assert_eq!(
        (missing_key.status.as_u16(), missing_key.header("content-type")),
        (400, Some("text/html; charset=utf-8"))
    );
    assert!(missing_key.text().contains("The key is empty"));
    api.fake.not_ready.store(true, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(api.get("/").await.status, 200, "the overview must work on an unready node");
    let keys_page = api.get("/dashboard/keys").await;
    assert_eq!(keys_page.status, 503);
    assert!(keys_page.text().contains("has not joined a cluster yet"), "{}", keys_page.text());
}

#[tokio::test]
async fn overview_shows_the_fleet_and_escapes_what_followers_report() {
    let api = TestApi::new();
    assert!(!api.get("/").await.text().contains("id=\"fleet\""));
    api.fake.state.lock().unwrap().followers.slots.max = 16;
    assert!(api.get("/").await.text().contains("No follower is connected."));
    api.fake.state.lock().unwrap().followers = sample_fleet_view();
    let page = api.get("/").await.text();
    for expected in [
        "id=\"members\"",
        ">200<",
        "up to 0.5 s",
        ">190<",
        "12 of 16",
        "token: 2",
        "&lt;script&gt;",
        "&lt;b&gt;&quot;x",
    ] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    assert!(!page.contains("<script>") && !page.contains("<b>") && !page.contains(" style="), "{page}");
}

#[tokio::test]
async fn follower_shows_its_upstream_instead_of_the_members() {
    let api = TestApi::new();
    api.fake.become_follower(TestApi::new().router);
    let page = api.get("/").await.text();
    for expected in
        ["a is following the cluster.", "http://relay.example:7710", "2 hops", "2.5 s", "&lt;old&gt;"]
    {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    for unexpected in
        ["id=\"members\"", "id=\"repairs\"", "id=\"deletes\"", "id=\"fleet\"", "/dashboard/differences"]
    {
        assert!(!page.contains(unexpected), "{unexpected}: {page}");
    }
    for page in ["differences", "cluster", "live-differences", "live-cluster"] {
        let response = api.get(&format!("/dashboard/{page}")).await;
        assert_eq!(response.status, 409, "{page}");
        assert!(response.text().contains("Open the dashboard of a member."));
    }
    assert_eq!(api.get("/dashboard/key?key=a").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn slow_search_stops_and_can_be_continued() {
    let api = TestApi::new();
    for number in 0..3_000 {
        api.fake.add_sibling(format!("k{number:04}").as_bytes(), b"", None);
    }
    api.fake.state.lock().unwrap().failure = Some(InjectedFailure::Delay(std::time::Duration::from_secs(2)));
    let page = api.get("/dashboard/keys?search=2999").await.text();
    assert!(page.contains("0 matches among the first 2,048 keys") && page.contains("start=k2048"), "{page}");
    let page = api.get("/dashboard/keys?search=2999&start=k2048").await.text();
    assert!(page.contains(">k2999<") && !page.contains("Continue"), "{page}");
}

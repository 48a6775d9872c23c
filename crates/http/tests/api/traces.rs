//! Tests which requests get a tracing span, and which attributes the span records.

use service::TracedRequest;
use test_support::fake::InjectedFailure;
use test_support::router::TestApi;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn take_spans(api: &TestApi) -> Vec<TracedRequest> {
    std::mem::take(&mut api.fake.state.lock().unwrap().finished_spans)
}

#[tokio::test]
async fn span_records_route_and_status_but_not_key() {
    let api = TestApi::new();
    let trace_headers = [("traceparent", TRACEPARENT)];
    for (method, target, route, status) in [
        ("PUT", "/v1/kv/a/b?w=1", "/v1/kv/{key}", 201),
        ("GET", "/v1/kv?key=a%2Fb", "/v1/kv", 200),
        ("GET", "/v1/kv/none", "/v1/kv/{key}", 404),
        ("PATCH", "/v1/batch", "/v1/batch", 405),
        ("GET", "/elsewhere", "", 404),
    ] {
        assert_eq!(api.call(method, target, &trace_headers, "v").await.status, status);
        let [request] = &take_spans(&api)[..] else { panic!("one span: {method} {target}") };
        assert_eq!((request.method.as_str(), request.route), (method, route));
        assert_eq!(request.status.unwrap(), status, "{target}");
        assert_eq!(request.parent.unwrap().to_string(), TRACEPARENT);
        assert_eq!((request.span.trace, request.span.span.get()), (request.parent.unwrap().trace, 7));
    }
    // The write carries the server's span to other members, rather than the client's parent span.
    assert_eq!(api.fake.state.lock().unwrap().last_write_options.trace.unwrap().span.get(), 7);
}

#[tokio::test]
async fn unsampled_requests_and_probes_have_no_span() {
    let api = TestApi::new();
    let unsampled = TRACEPARENT.replace("-01", "-00");
    for parent in [&*unsampled, "", "00-0-0-01", "é"] {
        api.call("PUT", "/v1/kv/k", &[("traceparent", parent)], "v").await;
        assert_eq!(api.fake.state.lock().unwrap().last_write_options.trace, None, "{parent}");
    }
    for probe in ["/healthz", "/readyz", "/metrics"] {
        api.call("GET", probe, &[("traceparent", TRACEPARENT)], "").await;
    }
    assert_eq!(take_spans(&api), []);
}

#[tokio::test]
async fn unauthorized_request_has_no_span() {
    let api = TestApi::with_access_tokens(http_api::RouterOptions::default());
    assert_eq!(api.call("GET", "/v1/kv/k", &[("traceparent", TRACEPARENT)], "").await.status, 401);
    assert_eq!(take_spans(&api), []);
}

#[tokio::test]
async fn abandoned_request_has_span_without_status() {
    let api = TestApi::new();
    api.fake.inject_failure(InjectedFailure::Hang);
    let hanging_request = api.call("GET", "/v1/kv/k", &[("traceparent", TRACEPARENT)], "");
    assert!(tokio::time::timeout(std::time::Duration::from_millis(20), hanging_request).await.is_err());
    let spans = take_spans(&api);
    assert_eq!((spans.len(), spans[0].method.as_str(), spans[0].status), (1, "GET", None));
}

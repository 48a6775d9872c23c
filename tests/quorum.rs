//! Reads and writes that several members take part in, conditions, and reading one's own writes, on three real nodes.

use std::thread;

use crate::support::{Answer, Api, Cluster, QUICK, SOON, ask, fails, json as document, until};
use hyper::Method;
use serde_json::{Value, json};

/// What one node learns of another it has asked for.
const STILL: &[&str] = &["--rumors", "off", "--anti-entropy", "off", "--allow-drills"];

#[track_caller]
fn send(api: Api, method: Method, target: &str, headers: &[(&str, &str)], body: &str) -> Answer {
    api.send_when_members_answer(method, target, headers, body)
}

#[track_caller]
fn get(api: Api, key: &str) -> Answer {
    send(api, Method::GET, &format!("/v1/kv/{key}"), &[], "")
}

/// Isolates the third node and sends it requests before it has noticed. If it has, the drill ends and is repeated.
#[track_caller]
fn before_isolation_is_noticed<const N: usize>(
    cluster: &Cluster,
    requests: impl Fn(Api) -> [Answer; N],
) -> [Answer; N] {
    let node = &cluster.nodes[2];
    until("requests arrive before the node knows that it is alone", 2 * SOON, || {
        node.wait_view("the others alive", |view| view.others_are("alive"));
        node.api().isolate("10m");
        let answers = requests(node.api());
        let Some(refused) = answers.iter().find(|answer| answer.text().contains("too-few-members")) else {
            return Ok(answers);
        };
        node.api().isolate("1s");
        Err(refused.text())
    })
}

#[track_caller]
fn put(api: Api, target: &str, value: &str) -> Answer {
    send(api, Method::PUT, target, &[], value)
}

#[track_caller]
fn is_problem(answer: &Answer, status: u16, kind: &str) {
    assert_eq!((answer.status, answer.problem().as_deref()), (status, Some(kind)), "{}", answer.text());
}

#[test]
fn as_many_members_have_a_write_as_it_asks_for() {
    // A write that asks for others is on the disk of each, even where those that do not are answered from memory.
    let flags = [STILL, &["--durability", "interval"]].concat();
    let mut cluster = Cluster::start(3, &flags);
    assert_eq!(put(cluster.api(0), "/v1/kv/alone", "v").status, 201);
    assert_eq!(put(cluster.api(0), "/v1/kv/all?w=all", "v").status, 201);
    cluster.assert_everywhere("all", Some("v"));
    assert_eq!(cluster.api(1).text("alone"), None);
    let deleted = send(cluster.api(1), Method::DELETE, "/v1/kv/all?w=3&timeout=10s", &[], "");
    assert_eq!(deleted.status, 204);
    cluster.assert_everywhere("all", None);
    let too_many = put(cluster.api(0), "/v1/kv/k?w=4", "v");
    is_problem(&too_many, 409, "not-so-many-members");
    assert!(too_many.text().contains("the cluster has 3."), "{}", too_many.text());

    // Who has acknowledged has it on its disk.
    assert_eq!(put(cluster.api(0), "/v1/kv/kept?w=all", "v").status, 201);
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    cluster.start_all();
    cluster.assert_everywhere("kept", Some("v"));

    cluster.nodes[2].kill9();
    cluster.nodes[0].wait_view("n3 down", |view| view.member("n3").is_some_and(|n3| n3.liveness == "down"));
    let refused = cluster.api(0).send(Method::PUT, "/v1/kv/refused?w=all", &[], "v").unwrap();
    is_problem(&refused, 503, "too-few-members");
    assert_eq!(refused.header("retry-after"), Some("1"));
    assert_eq!(cluster.api(0).text("refused"), None, "nothing was stored");
    is_problem(&cluster.api(0).get("kept?r=all"), 503, "too-few-members");
    assert_eq!(put(cluster.api(0), "/v1/kv/most?w=quorum", "v").status, 201);
    cluster.assert_everywhere("most", Some("v"));
    assert_eq!(get(cluster.api(1), "most?r=quorum").text(), "v");
}

#[test]
fn a_write_that_too_few_have_in_time_is_there_later_all_the_same() {
    let flags = [QUICK, &["--allow-drills"]].concat();
    let cluster = Cluster::start(3, &flags);
    let three = cluster.api(2);
    let [unmet, unanswered] = before_isolation_is_noticed(&cluster, |three| {
        thread::scope(|scope| {
            let read = scope.spawn(|| three.get("k?r=2&timeout=300ms"));
            [three.send(Method::PUT, "/v1/kv/k?w=2&timeout=500ms", &[], "v").unwrap(), read.join().unwrap()]
        })
    });
    is_problem(&unmet, 503, "too-few-copies");
    assert_eq!((unmet.header("mangrove-copies"), unmet.header("retry-after")), (Some("1"), Some("1")));
    assert_eq!(three.text("k").as_deref(), Some("v"), "it is not undone");
    is_problem(&unanswered, 503, "too-few-answers");

    // Once it knows, nothing is even tried.
    cluster.nodes[2].wait_view("the others down", |view| view.others_are("down"));
    fails(ask(three, &["put", "none", "v", "--w", "quorum"]), 1, "1 of 3 members answer");
    assert_eq!((three.text("none"), cluster.api(0).text("k")), (None, None));
    ask(cluster.api(0), &["drill", "isolate", "--node", "n3", "--for", "1s"]).expect(0);
    cluster.wait_everywhere("k", Some("v"));
}

#[test]
fn a_read_of_a_quorum_sees_what_its_node_lacks_and_repairs_it() {
    let cluster = Cluster::start(3, STILL);
    let [one, two, three] = [cluster.api(0), cluster.api(1), cluster.api(2)];
    assert_eq!(put(one, "/v1/kv/k?w=2", "v").status, 201);
    // The write went to two or to three of them; this one to one.
    one.put("k", "w");
    assert_ne!(two.text("k").as_deref(), Some("w"));
    assert_eq!(get(two, "k?r=all").text(), "w");
    assert_eq!((two.text("k").as_deref(), one.text("k").as_deref()), (Some("w"), Some("w")));
    cluster.wait_everywhere("k", Some("w"));

    // A deleted key is found deleted, and HEAD does the same.
    three.delete("k");
    let gone = send(one, Method::HEAD, "/v1/kv/k?r=all", &[], "");
    assert_eq!((gone.status, gone.header("mangrove-siblings")), (404, Some("0")));
    cluster.wait_everywhere("k", None);
}

/// A member that lags behind the acknowledged write by a moment is asked as well as one that has it.
#[test]
fn a_read_of_a_quorum_is_never_older_than_an_acknowledged_write_of_one() {
    let cluster = Cluster::start(3, STILL);
    let apis = cluster.apis();
    thread::scope(|scope| {
        for client in 0..3 {
            let apis = &apis;
            scope.spawn(move || {
                let mut token: Option<String> = None;
                for round in 0..60 {
                    let (writer, reader) = (apis[(client + round) % 3], apis[(client + 2 * round + 1) % 3]);
                    let headers: Vec<_> =
                        token.iter().map(|token| ("mangrove-context", token.as_str())).collect();
                    let target = format!("/v1/kv/k{client}?w=quorum");
                    let written = send(writer, Method::PUT, &target, &headers, &round.to_string());
                    assert_eq!(written.status / 100, 2, "{}", written.text());
                    for _ in 0..3 {
                        let read = get(reader, &format!("k{client}?r=quorum"));
                        assert_eq!((read.status, read.text()), (200, round.to_string()));
                        token = read.header("mangrove-context").map(str::to_owned);
                    }
                }
            });
        }
    });
}

#[test]
fn a_batch_is_stored_by_as_many_members_as_it_says() {
    let flags = [STILL, &["--durability", "interval"]].concat();
    let mut cluster = Cluster::start(3, &flags);
    let headers = [("content-type", "application/json")];
    let body = |operations: &[Value]| json!({ "operations": operations }).to_string();
    let batch = |api: Api, query: &str, operations: &[Value]| {
        api.send(Method::POST, &format!("/v1/batch{query}"), &headers, body(operations)).unwrap()
    };
    let results = |answer: &Answer| answer.json()["results"].as_array().unwrap().clone();
    let mut operations: Vec<Value> =
        (0..1_000).map(|n| json!({"op": "put", "key": format!("k{n}"), "text": n.to_string()})).collect();
    operations.push(json!({"op": "put", "key": "k7", "text": "again", "if_match": "*"}));
    operations.push(json!({"op": "put", "key": "k8", "text": "never", "if_none_match": "*"}));
    operations.push(json!({"op": "delete", "key": "k9"}));
    operations.push(json!({"op": "delete", "key": "none"}));
    let done = results(&send(
        cluster.api(0),
        Method::POST,
        "/v1/batch?w=all&timeout=20s",
        &headers,
        &body(&operations),
    ));
    assert!(done[..1_000].iter().all(|result| result["status"] == 201));
    let last: Vec<&Value> = done[1_000..].iter().map(|result| &result["status"]).collect();
    assert_eq!(last, [204, 412, 204, 204]);
    assert_eq!(done[1_001]["etag"], done[8]["etag"]);
    // Who has acknowledged has it on its disk.
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    cluster.start_all();
    for (key, value) in [("k0", Some("0")), ("k999", Some("999")), ("k7", Some("again")), ("k9", None)] {
        cluster.assert_everywhere(key, value);
    }

    let three = cluster.api(2);
    let two =
        [json!({"op": "put", "key": "k0", "text": "alone"}), json!({"op": "get", "key": "k1", "text": true})];
    let [unmet] = before_isolation_is_noticed(&cluster, |three| [batch(three, "?w=2&timeout=500ms", &two)]);
    let unmet = results(&unmet);
    assert_eq!((&unmet[0]["status"], &unmet[0]["copies"]), (&json!(503), &json!(1)), "{}", unmet[0]);
    assert_eq!((&unmet[1]["status"], &unmet[1]["text"]), (&json!(200), &json!("1")));
    assert_eq!(three.text("k0").as_deref(), Some("alone"), "it is not undone");
    cluster.nodes[2].wait_view("the others down", |view| view.others_are("down"));
    is_problem(&batch(three, "?w=quorum", &[json!({"op": "delete", "key": "k0"})]), 503, "too-few-members");
    assert_eq!(three.text("k0").as_deref(), Some("alone"), "nothing was done");
}

#[test]
fn who_sends_the_token_of_a_write_reads_that_write_anywhere() {
    let cluster = Cluster::start(3, STILL);
    let [one, two, three] = [cluster.api(0), cluster.api(1), cluster.api(2)];
    let read = |api: Api, token: &str, query: &str| {
        send(api, Method::GET, &format!("/v1/kv/k{query}"), &[("mangrove-context", token)], "")
    };
    let token = |answer: &Answer| answer.header("mangrove-context").unwrap().to_owned();
    let mut written = one.put("k", "1");
    for round in 2..20 {
        let (writer, reader) = if round % 2 == 0 { (two, three) } else { (three, one) };
        assert_eq!(read(writer, &token(&written), "").text(), (round - 1).to_string());
        written = writer.put_over("k", &round.to_string(), &token(&written));
        assert_eq!(written.header("mangrove-siblings"), Some("1"));
        assert_eq!(read(reader, &token(&written), "").text(), round.to_string());
    }
    // Also of a delete, where neither has the value.
    let headers = [("mangrove-context", token(&written))];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let gone = send(two, Method::DELETE, "/v1/kv/k", &headers, "");
    assert_eq!(read(one, &token(&gone), "").status, 404);

    // An answer that comes late is given what is there by then: it must not be what follows. Who asks all brings it to all.
    assert_eq!(read(one, &token(&gone), "?r=all").status, 404);
    cluster.wait_everywhere("k", None);

    // Never an older answer: where nobody that has it can be asked, there is none.
    let last = one.put("k", "last");
    ask(one, &["drill", "isolate", "--node", "n1", "--for", "10m"]).expect(0);
    let unseen = read(two, &token(&last), "?timeout=300ms");
    is_problem(&unseen, 503, "not-seen-yet");
    assert_eq!(unseen.header("retry-after"), Some("1"));
    let waits = token(&last);
    let waiting = thread::spawn(move || read(two, &waits, "?timeout=20s"));
    ask(one, &["drill", "isolate", "--node", "n1", "--for", "1s"]).expect(0);
    assert_eq!(waiting.join().unwrap().text(), "last");

    let other = token(&one.put("other", "v"));
    is_problem(&read(one, &other, ""), 400, "bad-context");
    is_problem(&read(one, "forged", ""), 400, "bad-context");
    let got = ask(three, &["get", "k", "--context", &token(&last), "--r", "quorum", "--timeout", "10s"]);
    assert_eq!(got.expect(0).text(), "last");
}

#[test]
fn conditions_are_judged_in_the_instant_of_the_write() {
    let cluster = Cluster::start(3, QUICK);
    let one = cluster.api(0);
    let conditional =
        |api: Api, method: Method, name: &str, tag: &str| send(api, method, "/v1/kv/k", &[(name, tag)], "v");
    // Of many that want to be the first one is.
    let clients = (0..16).map(|_| thread::spawn(move || conditional(one, Method::PUT, "if-none-match", "*")));
    let answers: Vec<Answer> =
        clients.collect::<Vec<_>>().into_iter().map(|one| one.join().unwrap()).collect();
    let count = |status| answers.iter().filter(|answer| answer.status == status).count();
    assert_eq!((count(201), count(412)), (1, 15));
    let first = answers.iter().find(|answer| answer.status == 201).unwrap().header("etag").unwrap();
    for refused in answers.iter().filter(|answer| answer.status == 412) {
        assert_eq!(
            (refused.problem().as_deref(), refused.header("etag")),
            (Some("condition-failed"), Some(first))
        );
    }

    // The same at every node, once it has the value.
    cluster.wait_everywhere("k", Some("v"));
    let changed = conditional(cluster.api(1), Method::PUT, "if-match", first);
    assert_eq!(changed.status, 204);
    let second = changed.header("etag").unwrap();
    let stale = conditional(cluster.api(1), Method::DELETE, "if-match", first);
    assert_eq!((stale.status, stale.header("etag")), (412, Some(second)));
    let tag = second.trim_matches('"');
    let two = cluster.api(1);
    fails(ask(two, &["put", "k", "w", "--if-match", "another"]), 1, "not what the condition says");
    fails(ask(two, &["put", "k", "w", "--if-none-match", "*"]), 1, "not what the condition says");
    let written =
        document(&ask(two, &["put", "k", "w", "--if-match", tag, "--w", "all", "--json"]).expect(0));
    cluster.assert_everywhere("k", Some("w"));
    let tag = written["etag"].as_str().unwrap();
    ask(cluster.api(2), &["delete", "k", "--if-match", tag, "--w", "quorum", "--timeout", "5s"]).expect(0);
    fails(ask(cluster.api(2), &["delete", "k", "--if-match", "*"]), 1, "There is no value");

    // Of siblings each must be named: none is replaced unseen.
    send(one, Method::PUT, "/v1/kv/s?add=true", &[], "a");
    send(one, Method::PUT, "/v1/kv/s?add=true", &[], "b");
    let all = one.get("s?siblings=true").json();
    let tags: Vec<String> = all["siblings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| format!("\"{}\"", one["etag"].as_str().unwrap()))
        .collect();
    let put_s = |tags: &str| send(one, Method::PUT, "/v1/kv/s", &[("if-match", tags)], "both");
    let refused = put_s(&tags[0]);
    is_problem(&refused, 412, "condition-failed");
    assert!(refused.text().contains("2 siblings"), "{}", refused.text());
    assert_eq!(put_s(&tags.join(", ")).header("mangrove-siblings"), Some("1"));
}

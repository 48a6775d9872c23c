//! Checks that the index answers the questions of new users with one link each.

use super::{links, read_page};

/// Each question has the words that its answer must contain.
const QUESTIONS: [(&str, &[&str]); 10] = [
    ("Are there locks?", &["Yes.", "majority", "etcd"]),
    ("How do I set up a secure installation?", &["mangrove init --hosts", "mangrove status"]),
    ("Which ports must be open?", &["7710", "7711", "UDP"]),
    ("How much memory does a node need?", &["MiB", "keys"]),
    ("How do I keep a cache current?", &["mirror(", "```python", "```js"]),
    ("How does my proxy find services?", &["traefik --configfile", "providers:"]),
    ("How do I rotate a token?", &["mangrove token rotate", "--overlap"]),
    ("How do I replace a node?", &["--name", "empty data directory"]),
    ("How do I undo a delete?", &["mangrove undo"]),
    ("How do I upgrade?", &["mangrove upgrade-check", "one member at a time"]),
];

#[test]
fn index_links_each_question_to_its_answer() {
    let index = read_page("docs/README.md");
    for (question, words) in QUESTIONS {
        let line = index.lines().find(|line| line.contains(question)).expect(question);
        let target = links::link_targets(line).pop().expect(question);
        let (page, anchor) = target.split_once('#').expect(question);
        let answer = links::section(&read_page(&format!("docs/{page}")), anchor);
        for word in words {
            assert!(answer.contains(word), "{target} does not answer {question:?}: it lacks {word:?}");
        }
    }
}

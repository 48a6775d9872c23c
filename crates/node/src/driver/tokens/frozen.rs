//! Access tokens as a cluster keeps them, held to the bytes that were promised: see `tests/frozen`.

use model::{Dot, Expiry, WriterId};

use super::*;
use crate::golden::Golden;

#[test]
fn what_is_kept_of_an_access_token_stays() {
    let mut golden = Golden::of(include_str!("../../../../../tests/frozen/access-tokens.txt"));
    golden.writes("the key", key("web").unwrap().as_bytes());
    let text = "mangrove-token-web.CQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQk";
    let token = AccessToken::parse(text).unwrap();
    assert_eq!(token.encode(), text, "clients keep access tokens as they were given out");
    let rights =
        Rights { read: vec![b"a b/".to_vec(), Vec::new()], write: vec![b"c/".to_vec()], admin: true };
    let record = serde_json::to_vec(&Record::of(&token, &rights)).unwrap();
    golden.holds("the record", &(token.hash(), rights), &record, |record| {
        let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
        Record::read(&Sibling::new(dot, record.to_vec().into(), None, Expiry::NEVER)).ok_or("no record")
    });
    golden.finish();
}

//! A golden-file test: the stored format of access tokens must match `tests/frozen/access-tokens.txt`.

use model::{Dot, Expiry, WriterId};
use test_support::golden::GoldenFile;

use super::*;

#[test]
fn stored_access_token_format_is_frozen() {
    let mut golden = GoldenFile::parse(include_str!("../../../../../tests/frozen/access-tokens.txt"));
    golden.check_encoding("storage key", storage_key("web").unwrap().as_bytes());
    let text = "mangrove-token-web.CQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQk";
    let access_token = AccessToken::parse(text).unwrap();
    assert_eq!(access_token.encode(), text, "access tokens that clients already have must stay valid");
    let rights = Rights {
        read: vec![b"a b/".to_vec(), Vec::new()],
        write: vec![b"c/".to_vec()],
        admin: true,
        ..Rights::default()
    };
    let scoped_rights = Rights {
        follow: Some(FollowRight::Relay),
        follow_scope: Some("a%20b/,c/".parse().unwrap()),
        ..Rights::default()
    };
    for (name, rights) in [("StoredAccessToken", rights), ("StoredAccessToken with a scope", scoped_rights)] {
        let record = serde_json::to_vec(&StoredAccessToken::new(&access_token, &rights)).unwrap();
        golden.check_round_trip(name, &(access_token.hash(), rights), &record, |record| {
            let dot = Dot { hlc: Hlc::new(1, 0), writer: WriterId(1) };
            StoredAccessToken::decode(&Sibling::new(dot, record.to_vec().into(), None, Expiry::NEVER))
                .ok_or("invalid record")
        });
    }
    golden.finish();
}

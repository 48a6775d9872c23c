//! What two members say while they look for what differs, held to the bytes that were promised: see `tests/frozen`.

#[path = "../../../../tests/frozen/golden.rs"]
mod golden;

use golden::{Golden, each};

use super::message::{Body, Depth};
use crate::find::message::Blob;
use crate::support::{Side, Still, decode, digest, encode, token};
use crate::{FindMessage, Finder, Frozen, Prefer, Width};

#[test]
fn messages_keep_their_form() {
    let mut golden = Golden::of(include_str!("../../../../tests/frozen/search.txt"));
    let blob = |bytes: &[u8]| Blob(bytes.to_vec());
    let bodies = each!(Body {
        Digests "digests" = Body::Digests { depth: Depth::new(12, true), answers: blob(&[5]), digests: blob(&[1; 9]) },
        Tags "tags" = Body::Tags {
            more: true, answers: blob(&[]), upto: Some(1 << 60), counts: vec![0, 300], tags: blob(&[2; 8]),
        },
        Answers "answers" = Body::Answers { answers: blob(&[255, 1]) },
        Cells "cells" = Body::Cells { more: false, cells: blob(&[3; 9]) },
        More "more cells are wanted" = Body::More { upto: 70_000 },
        Units "units" = Body::Units { more: false, units: blob(&[4, 5]) },
        Walk "the tree instead" = Body::Walk,
    });
    for (name, body) in bodies {
        let message = FindMessage(body);
        golden.holds(name, &message, &encode(&message), |bytes| decode(bytes).ok_or("no message"));
    }
    for (name, width, prefer) in [
        ("by the tree", Width::Short, Prefer::Tree),
        ("by the tree at full width", Width::Full, Prefer::Tree),
        ("by the sketch", Width::Short, Prefer::Sketch),
    ] {
        for (at, message) in search(width, prefer).iter().enumerate() {
            golden.writes(&format!("a search {name}, message {at}"), message);
        }
    }
    golden.finish();
}

/// All that is said while two stores of some sixty keys are compared: both sides must mean the same by it.
fn search(width: Width, prefer: Prefer) -> Vec<Vec<u8>> {
    let store = |keys: std::ops::Range<u32>| {
        let key = |number: u32| Box::<[u8]>::from(number.to_be_bytes());
        let entry =
            |number| ((token(&key(number)), key(number)), digest(&key(number), u64::from(number == 30)));
        Still::new(&keys.map(entry).collect(), 64)
    };
    let (a, b) = (store(0..60), store(2..61));
    let (mine, theirs) = (a.opening().unwrap(), b.opening().unwrap());
    let mut sides = [
        Side::new(&a, Finder::initiator(&mine, &theirs, width)),
        Side::new(&b, Finder::responder(&theirs, &mine, width, prefer)),
    ];
    sides.iter_mut().for_each(|side| side.step(None).unwrap());
    let (mut said, mut speaks) = (vec![encode_opening(&mine)], 1);
    loop {
        let turn = std::mem::take(&mut sides[speaks].sent);
        if turn.is_empty() {
            assert!(sides.iter().all(|side| side.done));
            return said;
        }
        speaks = 1 - speaks;
        turn.iter().for_each(|message| sides[speaks].step(decode(message)).unwrap());
        said.extend(turn);
    }
}

fn encode_opening(opening: &crate::Opening) -> Vec<u8> {
    bincode::serde::encode_to_vec(opening, bincode::config::standard()).unwrap()
}

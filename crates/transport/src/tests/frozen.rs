//! What goes over a socket between members beside their frames, held to the bytes that were promised: see `tests/frozen`.

use std::time::Instant;

use tokio::net::TcpListener;

use super::super::cipher::DatagramCipher;
use super::super::hello::{Asks, First, FormError, Welcome, encode_join};
use super::super::keys::HeartbeatKey;
use super::*;
use crate::golden::{Golden, each};
use crate::secret::SecretId;

fn golden() -> Golden {
    Golden::of(include_str!("../../../../tests/frozen/hello.txt"))
}

/// What an old member is asked for.
#[derive(Debug, PartialEq)]
enum Asked {
    Hello(Purpose, Hello),
    Join(Bytes),
}

fn asked(first: &[u8]) -> Result<Asked, FormError> {
    let first = First::decode(Bytes::copy_from_slice(first), 2 << 10)?;
    assert_eq!((first.wire_min, first.wire_max), (1, 1));
    Ok(match first.asks {
        Asks::Hello(purpose, body) => Asked::Hello(purpose, Hello::decode(&body)?),
        Asks::Join(request) => Asked::Join(request),
    })
}

#[test]
fn the_first_exchange_keeps_its_form() {
    let mut golden = golden();
    let hello = Hello { to: Some(NodeId(2)), ..hello(1, 100) };
    for (name, purpose) in each!(Purpose {
        Frames "hello, for frames" = Purpose::Frames,
        Questions "hello, for questions" = Purpose::Questions,
    }) {
        let bytes = hello.encode(purpose, (1, 1)).unwrap();
        golden.holds(name, &Asked::Hello(purpose, hello.clone()), &bytes, asked);
    }
    let join = Asked::Join("request".into());
    golden.holds("a request to join", &join, &encode_join(1, 1, b"request"), asked);

    let refused = |code| Answer::Refused(Refusal::new(code, "why"));
    let answers = each!(Answer {
        Welcome "welcome" =
            Answer::Welcome { wire: 1, welcome: Welcome { from: NodeId(2), incarnation: WriterId(200) } },
        Joined "the answer to a request to join" = Answer::Joined("answer".into()),
        Refused "refused" = refused(RefusalCode::Other(99)),
    });
    let refusals = each!(RefusalCode {
        WrongCluster "refused: another cluster" = RefusalCode::WrongCluster,
        NoCommonVersion "refused: no common version" = RefusalCode::NoCommonVersion,
        NotWhoYouMeant "refused: not who you meant" = RefusalCode::NotWhoYouMeant,
        TooMany "refused: too many" = RefusalCode::TooMany,
        NotReady "refused: not ready" = RefusalCode::NotReady,
        Yourself "refused: yourself" = RefusalCode::Yourself,
        Unproven "refused: unproven" = RefusalCode::Unproven,
        RunsAlready "refused: runs already" = RefusalCode::RunsAlready,
        Other "refused: another reason" = RefusalCode::Other(98),
    });
    let refusals = refusals.into_iter().map(|(name, code)| (name, refused(code)));
    for (name, answer) in answers.into_iter().chain(refusals) {
        let read = |bytes: &[u8]| Answer::decode(Bytes::copy_from_slice(bytes)).map(|is| format!("{is:?}"));
        golden.holds(name, &format!("{answer:?}"), &answer.encode(1, 1).unwrap(), read);
    }
    golden.finish();
}

/// All that a member of the last version writes on a connection to this one, and the other way round.
#[tokio::test]
async fn a_member_of_the_last_version_is_heard_and_understands() {
    let mut golden = Golden::of(include_str!("../../../../tests/frozen/connection.txt"));
    // It offers a version more, which only another of today takes; what it writes is the same but for that.
    let limits = Limits { wire_max: 1, ..Limits::default() };
    assert_eq!(Limits::default().common_wire(1, 1), Some(1));
    let mut today = node_with(2, limits).await;
    let listener = TcpListener::bind(any_port()).await.unwrap();
    today.transport.set_contact(NodeId(1), &listener.local_addr().unwrap().to_string());
    today.send(1, "first");
    let mut from_today = Raw(listener.accept().await.unwrap().0);
    let mut said = vec![0; from_today.0.read_u32().await.unwrap() as usize];
    from_today.0.read_exact(&mut said).await.unwrap();
    golden.writes("its hello", &said);
    let welcome = Welcome { from: NodeId(1), incarnation: WriterId(100) };
    from_today.frame(&Answer::Welcome { wire: 1, welcome }.encode(1, 1).unwrap()).await;
    let mut frames = vec![0; 9];
    from_today.0.read_exact(&mut frames).await.unwrap();
    golden.writes("its first frame", &frames);

    let mut old = Raw::connect(&today).await;
    // A sign of life, and a frame.
    let said = [&framed(&hello(1, 100))[..], b"\0\0\0\0\0\0\0\x04last"].concat();
    let said = golden.writes("what the other says", &said).unwrap_or(said);
    old.bytes(&said).await;
    assert!(matches!(old.answer().await, Some(Answer::Welcome { wire: 1, .. })));
    assert_eq!(today.next_frame().await, (1, 100, "last".into()));
    golden.finish();
}

fn framed(hello: &Hello) -> Vec<u8> {
    let hello = hello.encode(Purpose::Frames, (1, 1)).unwrap();
    [&(hello.len() as u32).to_be_bytes()[..], &hello[..]].concat()
}

/// Two that know nothing of each other need three packets until a heartbeat counts.
#[test]
fn sealed_heartbeats_keep_their_form() {
    let mut golden = Golden::of(include_str!("../../../../tests/frozen/sealed.txt"));
    let now = Instant::now();
    let member = |n: u8| {
        let keys = vec![HeartbeatKey { id: SecretId([9; 4]), key: [9; 32] }];
        (
            DatagramCipher::new(NodeId(n.into()), keys, [n; 16], u64::from(n) << 50, now),
            SocketAddr::from(([127, 0, 0, 1], n.into())),
        )
    };
    let ((mut one, at_one), (mut other, at_other)) = (member(1), member(2));
    let said = Bytes::from_static(b"a heartbeat");
    let question = one.seal(NodeId(2), &[at_other], &said, now).remove(0).1;
    let question = golden.writes("a question for the other's clock", &question).unwrap_or(question);
    let answer = other.open(&question, at_one, now).unwrap().answers.remove(0).1;
    let answer = golden.writes("the answer", &answer).unwrap_or(answer);
    let heartbeat = one.open(&answer, at_other, now).unwrap().answers.remove(0).1;
    golden.holds("a heartbeat", &Some(said), &heartbeat, |bytes| {
        other.open(bytes, at_one, now).map(|opened| opened.said)
    });
    golden.finish();
}

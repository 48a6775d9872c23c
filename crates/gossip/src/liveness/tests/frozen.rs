//! Checks the heartbeat encoding against the golden file in `tests/frozen`.

use super::*;
use test_support::golden::{GoldenFile, each};

type Heartbeat = Message<Identity>;

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Returns the SWIM identity of node `n`. An *epoch* increases when its node restarts or is declared down.
fn identity(n: u64) -> Identity {
    Identity { node: NodeId(n << 56), epoch: 1_700_000_000_000 + n }
}

#[test]
fn heartbeat_encoding_is_stable() {
    let mut golden = GoldenFile::parse(include_str!("../../../../../tests/frozen/heartbeats.txt"));
    // A beacon is the minimal heartbeat that replaces SWIM probes in an idle cluster.
    let (sender, epoch) = (NodeId(1 << 56), 9);
    let bytes = crate::liveness::encode_beacon(CLUSTER, sender, epoch);
    golden.check_round_trip("beacon", &Some((sender, epoch)), &bytes, |bytes| {
        decode_packet(bytes, CLUSTER).map(decode_beacon)
    });
    let third_party = identity(3);
    // `each!` lists a case name and a value for every variant, and fails to compile if one is missing.
    let messages = each!(Heartbeat {
        Ping "Ping" = Heartbeat::Ping(200),
        Ack "Ack" = Heartbeat::Ack(200),
        PingReq "PingReq" = Heartbeat::PingReq { target: third_party, probe_number: 1 },
        IndirectPing "IndirectPing" = Heartbeat::IndirectPing { origin: third_party, probe_number: 1 },
        IndirectAck "IndirectAck" = Heartbeat::IndirectAck { target: third_party, probe_number: 1 },
        ForwardedAck "ForwardedAck" = Heartbeat::ForwardedAck { origin: third_party, probe_number: 1 },
        Announce "Announce" = Heartbeat::Announce,
        Feed "Feed" = Heartbeat::Feed,
        Gossip "Gossip" = Heartbeat::Gossip,
        TurnUndead "TurnUndead" = Heartbeat::TurnUndead,
        Broadcast "Broadcast" = Heartbeat::Broadcast,
    });
    let updates = [
        Member::new(identity(1), 2, State::Alive),
        Member::new(identity(2), 3, State::Suspect),
        Member::new(third_party, 4, State::Down),
    ];
    // Builds a packet as the SWIM library foca does: the header, the number of updates, and the updates.
    let encode = |header: &Header<Identity>| {
        let mut body = Vec::new();
        PostcardCodec.encode_header(header, &mut body).unwrap();
        body.extend_from_slice(&3_u16.to_be_bytes());
        updates.iter().for_each(|member| PostcardCodec.encode_member(member, &mut body).unwrap());
        encode_packet(CLUSTER, &body)
    };
    // Nodes never send `Broadcast`, so the golden file has no case for it.
    for (name, message) in messages.into_iter().filter(|(_, message)| *message != Heartbeat::Broadcast) {
        let header = Header { src: identity(1), src_incarnation: 5, dst: identity(2), message };
        golden.check_round_trip(name, &header, &encode(&header), |bytes| {
            let mut receiver =
                Liveness::new(header.dst.node, CLUSTER, header.dst.epoch, 1, LivenessConfig::default());
            let start = Now { mono: Duration::ZERO, wall_ms: 0 };
            [1, 3].iter().for_each(|n| receiver.add_members(start, &[identity(*n).node]));
            // The filter drops updates about non-members, but this packet mentions only members.
            let filtered = receiver.filter_packet(decode_packet(bytes, CLUSTER)?)?;
            match filtered.header.message {
                Heartbeat::Feed => assert_eq!(filtered.separate_updates, updates),
                _ => {
                    assert_eq!(encode_packet(CLUSTER, &filtered.bytes), bytes, "the filter dropped an update")
                }
            }
            Ok::<_, PacketError>(filtered.header)
        });
    }
    golden.finish();
}

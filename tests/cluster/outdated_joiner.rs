//! Tests the join of a node that cannot store typed values. `frozen::mixed` repeats this with a real binary.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use gossip::bootstrap::{JoinRejection, JoinRequest, JoinResponse, WireVersions};
use gossip::wire::WIRE_VERSION;
use hyper::Method;
use model::NodeId;

use crate::support::{Cluster, FAST_REPAIR, WAIT_TIMEOUT, connect, wait_until};

const KIND_JOIN_REQUEST: u8 = 2;
const KIND_JOIN_RESPONSE: u8 = 18;

fn write_frame(stream: &mut TcpStream, kind: u8, body: &[u8]) {
    let frame = [b"MGRV", &[kind, 0, 1, 0, 2][..], body].concat();
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).unwrap();
}

/// Returns the body of a handshake frame.
fn read_frame(stream: &mut TcpStream) -> Vec<u8> {
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).unwrap();
    frame.split_off(9)
}

/// Asks to join as release 2b7d561 does, and answers the seed's probe in that release's words.
fn join_as_outdated_node(seed: SocketAddr) -> JoinResponse {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let request = JoinRequest {
        node: NodeId(7),
        name: "old".to_owned(),
        gossip: address.clone(),
        http: address,
        wire_versions: WireVersions { oldest: WIRE_VERSION, newest: WIRE_VERSION },
        can_found: false,
        cluster: None,
    };
    std::thread::spawn(move || {
        let (mut probe, _) = listener.accept().unwrap();
        let version = read_frame(&mut probe)[0];
        let rejection = JoinRejection::BadRequest(format!("join version {version}, this node speaks 2"));
        write_frame(&mut probe, KIND_JOIN_RESPONSE, &JoinResponse::Rejected(rejection).encode());
    });
    let mut stream = connect(seed);
    write_frame(&mut stream, KIND_JOIN_REQUEST, &request.encode());
    JoinResponse::decode(&read_frame(&mut stream)).unwrap()
}

/// Repeats the request while the seed is still scanning its store.
fn wait_for_decision(cluster: &Cluster) -> JoinResponse {
    wait_until("the seed decides", WAIT_TIMEOUT, || match join_as_outdated_node(cluster.nodes[0].gossip) {
        JoinResponse::Rejected(JoinRejection::NotReady) => Err("it is not ready".to_owned()),
        response => Ok(response),
    })
}

#[test]
fn outdated_node_is_refused_only_if_the_cluster_stores_typed_values() {
    let cluster = Cluster::start(1, FAST_REPAIR);
    cluster.api(0).put("plain", "v");
    assert!(matches!(wait_for_decision(&cluster), JoinResponse::Joined { .. }));

    let increment =
        |cluster: &Cluster| cluster.api(0).send(Method::PATCH, "/v1/kv/hits?incr=1", &[], "").unwrap().text();
    // On a stalled machine, the answer to the probe can be too late. The seed then admits the node.
    let (mut cluster, rejection) = wait_until("a seed refuses the node", WAIT_TIMEOUT, || {
        let mut cluster = Cluster::start(1, FAST_REPAIR);
        assert_eq!(increment(&cluster), "1");
        // The member must find the counter on its disk.
        cluster.nodes[0].stop();
        cluster.nodes[0].start_and_wait();
        match wait_for_decision(&cluster) {
            JoinResponse::Rejected(rejection) => Ok((cluster, rejection)),
            response => Err(format!("{response:?}")),
        }
    });
    assert!(rejection.to_string().contains("upgrade this node"), "{rejection}");
    assert_eq!((increment(&cluster).as_str(), cluster.nodes[0].view().members.len()), ("2", 1));
    cluster.add_node("n2", FAST_REPAIR).start_and_wait();
}

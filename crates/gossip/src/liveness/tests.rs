//! Tests of the failure detector on a simulated network.
//!
//! A node's *epoch* increases with each restart, and starts at `1 << 32` in these tests. In a small cluster,
//! idle nodes send one-way keepalives, called *beacons*, instead of SWIM probes. A *goodbye* announces a
//! shutdown. The first 9 bytes of a packet are the version and the cluster ID prefix. `net.partition(n)`
//! separates the first `n` nodes from the others. `net.state(a, b)` is the state of node `b` as seen by `a`.

mod frozen;
mod net;

use std::collections::BTreeSet;
use std::time::Duration;

use self::net::TestNetwork;
use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Returns a network of `node_count` nodes that all see each other as alive.
fn converged_net(node_count: u64, seed: u64) -> TestNetwork {
    let mut net = TestNetwork::new(node_count, seed);
    net.run(3 * SECOND);
    assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes, seed {seed}");
    net.state_changes.clear();
    net
}

#[test]
fn members_discover_each_other_immediately() {
    for node_count in [2, 3, 7, 17] {
        let mut net = TestNetwork::new(node_count, 1);
        net.run(50 * MS);
        assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes");
    }
}

#[test]
fn many_members_discover_each_other_with_a_linear_number_of_packets() {
    let packets_per_node = |node_count: u64| {
        let mut net = TestNetwork::new(node_count, 1);
        net.run(2 * SECOND);
        assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes");
        net.sent_packets as u64 / node_count
    };
    let (smaller, larger) = (packets_per_node(32), packets_per_node(64));
    assert!(
        4 * larger <= 5 * smaller,
        "each of 32 nodes sends {smaller} packets, and each of 64 sends {larger}"
    );
}

/// Each node stalls for a quarter of a second at a time, as on a machine with too few cores.
#[test]
fn overloaded_cluster_sends_no_more_packets_than_an_idle_one() {
    let mut net = converged_net(32, 1);
    net.run(10 * SECOND);
    let mut packets_in_ten_seconds = |is_overloaded: bool| {
        let before = net.sent_packets;
        for step in 0..1_000 {
            for node in (0..32).filter(|node| is_overloaded && (node + step) % 26 == 0) {
                net.pause(node, 250 * MS);
            }
            net.run(10 * MS);
        }
        net.sent_packets - before
    };
    let (idle, _, overloaded) =
        (packets_in_ten_seconds(false), packets_in_ten_seconds(true), packets_in_ten_seconds(true));
    assert!(overloaded <= idle, "{overloaded} packets under overload, and {idle} without");
    let (_, recovered) = (packets_in_ten_seconds(false), packets_in_ten_seconds(false));
    assert!(10 * recovered >= 9 * idle, "probing stays slow: {recovered} packets instead of {idle}");
}

#[test]
fn node_that_is_cut_off_after_its_start_probes_at_full_speed() {
    let mut net = TestNetwork::new(32, 1);
    net.run(SECOND);
    net.partition(1);
    // At the slowest pace, the probes alone would take 37 s.
    net.run(25 * SECOND);
    assert!((1..32).all(|peer| net.state(0, peer) == LivenessState::Down));
}

/// A member of a large cluster can miss all responses for this long while it starts on a busy machine.
#[test]
fn node_that_briefly_hears_nobody_declares_no_peer_down() {
    for seed in 0..3 {
        let mut net = converged_net(32, seed);
        net.run(10 * SECOND);
        net.partition(1);
        for step in 0..140 {
            if step == 70 {
                net.heal();
            }
            net.run(100 * MS);
            assert!(
                (1..32).all(|peer| net.state(0, peer) != LivenessState::Down),
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn member_in_a_long_repair_is_not_reported_down() {
    let mut net = converged_net(2, 1);
    let now = net.now();
    net.node(0).record_transfer(now, NodeId(1));
    net.partition(1);
    net.run(10 * SECOND);
    let changes = net.state_changes.iter().filter(|(_, node, _)| *node == 1);
    let states: Vec<_> = changes.map(|(.., state)| *state).collect();
    assert_eq!(states, [LivenessState::Suspect, LivenessState::Alive]);
}

/// Kills the last node, and returns the time until all other nodes see it as down.
fn detection_time(node_count: u64, seed: u64) -> Duration {
    let mut net = converged_net(node_count, seed);
    // Wait for the gossip to stop, because each gossip packet would also count as a sign of life.
    net.run(10 * SECOND);
    // Vary the time of the kill relative to the probe timers.
    net.run(seed as u32 * 37 % 1_000 * MS);
    let killed_at = net.now;
    net.kill(node_count - 1);
    net.run(10 * SECOND);
    let last_detection = net
        .state_changes
        .iter()
        .filter(|(_, _, state)| *state == LivenessState::Down)
        .map(|(at, ..)| *at)
        .max();
    assert!(net.all_peers_see(node_count - 1, LivenessState::Down), "{node_count} nodes, seed {seed}");
    assert_eq!(net.goodbyes, []);
    last_detection.unwrap() - killed_at
}

#[test]
fn detects_killed_member_within_five_seconds() {
    for (node_count, seed_count) in [(2, 40), (3, 60), (4, 40), (5, 40), (7, 40), (16, 10), (32, 6)] {
        let mut times: Vec<Duration> = (0..seed_count).map(|seed| detection_time(node_count, seed)).collect();
        times.sort_unstable();
        let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{node_count} nodes: median detection {median:?}, max {worst:?} ({seed_count} runs)");
        assert!(worst <= 5 * SECOND, "{node_count} nodes: {worst:?}");
    }
}

#[test]
fn no_false_failures_on_lossy_network() {
    for (node_count, loss_percent) in [(2, 10), (3, 10), (5, 10), (7, 10), (3, 25)] {
        let mut net = converged_net(node_count, 5);
        net.loss_percent = loss_percent;
        net.run(300 * SECOND);
        let count_changes =
            |state| net.state_changes.iter().filter(|(_, _, new_state)| *new_state == state).count();
        let (suspected, down) = (count_changes(LivenessState::Suspect), count_changes(LivenessState::Down));
        println!(
            "{node_count} nodes, {loss_percent}% loss, 5 min: {suspected} suspicions, {down} marked down"
        );
        assert_eq!(down, 0, "{node_count} nodes");
        assert!(net.all_in_state(LivenessState::Alive) || suspected > 0);
    }
}

#[test]
fn distant_members_stay_alive_and_a_dead_one_is_detected() {
    for (node_count, round_trip_ms) in [(2, 600), (3, 600), (3, 1_100), (9, 600), (9, 1_100), (20, 600)] {
        let mut net = converged_net(node_count, 1);
        (net.round_trip, net.loss_percent) = (Duration::from_millis(round_trip_ms), 1);
        net.state_changes.clear();
        net.run(600 * SECOND);
        let count = |state, since| {
            net.state_changes.iter().filter(|change| change.2 == state && change.0 > since).count()
        };
        assert_eq!(count(LivenessState::Down, Duration::ZERO), 0, "{node_count} at {round_trip_ms} ms");
        assert!(count(LivenessState::Suspect, 120 * SECOND) < 10, "{node_count} at {round_trip_ms} ms");
        net.kill(0);
        net.run(30 * net.round_trip);
        assert!(net.all_peers_see(0, LivenessState::Down));
    }
}

#[test]
fn pause_of_a_member_does_not_lengthen_its_round_trip() {
    let mut net = converged_net(3, 1);
    net.run(10 * SECOND);
    net.pause(2, 2 * SECOND);
    for _ in 0..50 {
        net.run(SECOND / 10);
        assert!(net.node(0).round_trip(NodeId(2)) <= SECOND / 100);
    }
}

#[test]
fn recovers_after_partition_heals() {
    for (node_count, first_side_size) in [(2, 1), (3, 1), (5, 2), (7, 3)] {
        for seed in 0..5 {
            let mut net = converged_net(node_count, seed);
            net.partition(first_side_size);
            net.run(30 * SECOND);
            for node in 0..node_count {
                let other_side =
                    (0..node_count).filter(|other| (*other < first_side_size) != (node < first_side_size));
                assert!(other_side.into_iter().all(|other| net.state(node, other) == LivenessState::Down));
            }
            net.heal();
            let healed_at = net.now;
            net.run(10 * SECOND);
            assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes, seed {seed}");
            let elapsed = net.state_changes.last().unwrap().0 - healed_at;
            assert!(elapsed <= 3 * SECOND, "{node_count} nodes, seed {seed}: {elapsed:?}");
        }
    }
}

#[test]
fn restarted_member_is_alive_immediately() {
    for node_count in [2, 3, 7] {
        // The node restarts either before the others have noticed, or long after.
        for downtime in [100 * MS, 20 * SECOND] {
            let mut net = converged_net(node_count, 3);
            net.kill(0);
            net.run(downtime);
            net.start(0, 2 << 32);
            net.run(30 * MS);
            assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes, downtime {downtime:?}");
            net.run(20 * SECOND);
            assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes, downtime {downtime:?}");
        }
    }
}

#[test]
fn recovers_from_restart_with_stale_epoch() {
    for downtime in [100 * MS, 20 * SECOND] {
        for epoch in [0, 1 << 32] {
            let mut net = converged_net(3, 4);
            net.kill(0);
            net.run(downtime);
            net.start(0, epoch);
            net.run(3 * SECOND);
            assert!(net.all_in_state(LivenessState::Alive), "downtime {downtime:?}, epoch {epoch}");
            net.state_changes.clear();
            net.run(20 * SECOND);
            assert_eq!(net.state_changes, [], "downtime {downtime:?}, epoch {epoch}");
        }
    }
}

#[test]
fn goodbye_marks_member_down_immediately() {
    for node_count in [2, 3, 7, 32] {
        let mut net = converged_net(node_count, 6);
        net.stop_with_goodbye(1);
        net.run(600 * MS);
        assert!(net.all_peers_see(1, LivenessState::Down), "{node_count} nodes");
        // In a large cluster, some members only learn of the goodbye indirectly.
        let observers_min = if node_count > 3 { node_count / 3 } else { node_count - 1 };
        let observers: BTreeSet<u64> = net.goodbyes.iter().map(|(observer, _)| *observer).collect();
        assert!(observers.len() as u64 >= observers_min, "{observers:?} of {node_count}");
        assert!(net.goodbyes.iter().all(|(_, departed)| *departed == 1));
        net.start(1, 2 << 32);
        // With more than 16 peers, some learn of the restart by gossip.
        net.run(if node_count > 17 { 600 * MS } else { 100 * MS });
        assert!(net.all_in_state(LivenessState::Alive), "{node_count} nodes");
    }
}

#[test]
fn member_refutes_stale_goodbye() {
    let mut net = converged_net(3, 6);
    let now = net.now();
    // Node 0 acts on a goodbye from node 2, although node 2 is running.
    net.node(0).declare_down(now, NodeId(2));
    net.collect_output(0);
    assert_eq!(net.state(0, 2), LivenessState::Down);
    net.run(2 * SECOND);
    assert!(net.all_in_state(LivenessState::Alive));
}

#[test]
fn resumed_node_does_not_mark_peers_down() {
    let mut net = converged_net(3, 8);
    net.pause(0, 60 * SECOND);
    net.run(60 * SECOND);
    assert!(net.all_peers_see(0, LivenessState::Down));
    net.state_changes.clear();
    net.run(10 * SECOND);
    assert!(net.all_in_state(LivenessState::Alive));
    let falsely_down =
        net.state_changes.iter().any(|(_, node, state)| *node != 0 && *state == LivenessState::Down);
    assert!(!falsely_down, "{:?}", net.state_changes);
}

#[test]
fn removed_member_is_dropped_and_its_packets_rejected() {
    let mut net = converged_net(3, 9);
    let now = net.now();
    for node in [0, 1] {
        net.node(node).remove_member(now, NodeId(2));
    }
    net.run(10 * SECOND);
    assert_eq!(net.node(0).members().count(), 1);
    assert_eq!(net.state(0, 2), LivenessState::Down);
    assert_eq!(net.state(2, 0), LivenessState::Down);
    assert!(net.rejection_counts.contains_key("heartbeat from node 0000000000000002, which is not a member"));
    assert_eq!(net.state(0, 1), LivenessState::Alive);
}

#[test]
fn gossip_does_not_introduce_unknown_member() {
    let mut net = TestNetwork::new(3, 10);
    let now = net.now();
    net.node(0).remove_member(now, NodeId(2));
    net.run(20 * SECOND);
    assert_eq!(net.state(0, 1), LivenessState::Alive);
    assert_eq!(net.node(0).members().count(), 1);
    net.state_changes.clear();
    let now = net.now();
    net.node(0).add_members(now, &[NodeId(2)]);
    net.collect_output(0);
    net.run(3 * SECOND);
    assert!(net.all_in_state(LivenessState::Alive));
}

#[test]
fn same_seed_produces_same_packets() {
    let run = || {
        let mut net = TestNetwork::new(5, 77);
        net.loss_percent = 5;
        net.run(20 * SECOND);
        net.kill(3);
        net.run(10 * SECOND);
        (net.trace_hash, net.state_changes)
    };
    assert_eq!(run(), run());
}

#[test]
fn packets_stay_within_size_limit_in_large_cluster() {
    let mut net = TestNetwork::new(64, 2);
    net.run(2 * SECOND);
    net.partition(32);
    net.run(8 * SECOND);
    assert!(net.max_packet_bytes <= SENT_PACKET_BYTES_MAX, "{}", net.max_packet_bytes);
    println!("longest packet of 64 nodes: {} bytes", net.max_packet_bytes);
}

/// Earlier versions send packets of up to `PACKET_BYTES_MAX`, which is more than this version sends.
#[test]
fn accepts_full_size_packet_from_earlier_versions() {
    let (cluster, now) = (ClusterId([7; 16]), Now { mono: Duration::ZERO, wall_ms: 0 });
    let mut node = Liveness::new(NodeId(0), cluster, 1 << 32, 1, LivenessConfig::default());
    let others: Vec<Identity> = (1..200).map(|id| Identity { node: NodeId(id), epoch: 1 << 40 }).collect();
    others.iter().for_each(|other| node.add_members(now, &[other.node]));
    let dst = Identity { node: NodeId(0), epoch: 1 << 32 };
    let header = Header { src: others[0], src_incarnation: 0, dst, message: Message::Gossip };
    let (mut body, mut updates, mut update_count) = (Vec::new(), Vec::new(), 0_u16);
    PostcardCodec.encode_header(&header, &mut body).unwrap();
    for other in &others {
        PostcardCodec.encode_member(&Member::alive(*other), &mut updates).unwrap();
        update_count += 1;
        // Stop when the packet is nearly full. It has a 9-byte prefix and a 2-byte update count.
        if 9 + body.len() + 2 + updates.len() > PACKET_BYTES_MAX - 20 {
            break;
        }
    }
    body.extend(update_count.to_be_bytes());
    body.extend(updates);
    let packet = encode_packet(cluster, &body);
    assert!(packet.len() > SENT_PACKET_BYTES_MAX + 100 && usize::from(update_count) < others.len());
    node.handle_packet(now, &packet).unwrap();
    let alive = node.members().filter(|(_, liveness)| liveness.state == LivenessState::Alive).count();
    assert_eq!(alive, usize::from(update_count));
}

#[test]
fn idle_cluster_traffic_is_bounded() {
    for node_count in [3, 32] {
        let mut net = converged_net(node_count, 2);
        net.run(10 * SECOND);
        let before = (net.sent_packets, net.sent_bytes);
        net.run(60 * SECOND);
        let (sent, bytes) = ((net.sent_packets - before.0) as u64, (net.sent_bytes - before.1) as u64);
        let (per_second, mean_packet_bytes) = (sent / 60 / node_count, bytes / sent);
        println!(
            "{node_count} nodes: {per_second} packets per second per node, {mean_packet_bytes} bytes each"
        );
        assert!(per_second <= 8 && mean_packet_bytes < 100);
        // A three-node cluster sends at most 600 bytes per second in total.
        assert!(node_count > 3 || bytes <= 60 * 600, "{} bytes per second", bytes / 60);
    }
}

#[test]
fn idle_small_cluster_sends_only_beacons_and_wakes_only_for_them() {
    let mut net = converged_net(3, 2);
    net.run(20 * SECOND);
    let (sent_before, wakeups_before) = (net.sent_packets, net.wakeups);
    net.capture_packets = true;
    net.run(60 * SECOND);
    // Each of the 3 nodes sends a beacon to its 2 peers in every period.
    let expected_beacons =
        3 * 2 * (60 * SECOND).as_millis() / LivenessConfig::default().beacon_period.as_millis();
    assert_eq!((net.sent_packets - sent_before) as u128, expected_beacons);
    assert_eq!(
        (net.wakeups - wakeups_before) as u128,
        expected_beacons / 2,
        "each wakeup sends a beacon to both peers"
    );
    let only_beacons = net.captured_packets.iter().all(|bytes| decode_beacon(&bytes[9..]).is_some());
    assert!(only_beacons, "a packet other than a beacon was sent");
    // Probing resumes while a member is down, and stops again after it returns.
    net.kill(2);
    net.run(10 * SECOND);
    net.start(2, 2 << 32);
    net.run(20 * SECOND);
    let sent_before = net.sent_packets;
    net.run(60 * SECOND);
    assert_eq!((net.sent_packets - sent_before) as u128, expected_beacons);
}

#[test]
fn probe_soon_speeds_up_failure_detection() {
    for node_count in [2, 3] {
        for seed in 0..20 {
            let mut net = converged_net(node_count, seed);
            net.run(10 * SECOND + seed as u32 * 37 * MS);
            let killed_at = net.now;
            net.kill(0);
            let now = net.now();
            for node in 1..node_count {
                net.node(node).probe_soon(now, NodeId(0));
            }
            net.state_changes.clear();
            net.run(5 * SECOND);
            assert!(net.all_peers_see(0, LivenessState::Down));
            let elapsed = net.state_changes.last().unwrap().0 - killed_at;
            assert!(elapsed <= 3 * SECOND, "{node_count} nodes, seed {seed}: {elapsed:?}");
        }
    }
    let mut net = converged_net(3, 1);
    let now = net.now();
    net.node(0).probe_soon(now, NodeId(1));
    net.run(10 * SECOND);
    assert_eq!(net.state_changes, [], "a member that responds is not suspected");
}

#[test]
fn rejects_beacons_from_non_members_and_own_id() {
    let mut net = converged_net(3, 2);
    let (now, cluster) = (net.now(), ClusterId([7; 16]));
    let beacon = |node, epoch| encode_beacon(cluster, NodeId(node), epoch);
    assert_eq!(net.node(0).handle_packet(now, &beacon(1, 1 << 32)), Ok(()));
    assert_eq!(net.node(0).handle_packet(now, &beacon(0, 1 << 32)), Err(PacketError::DuplicateNodeId));
    assert_eq!(net.node(0).handle_packet(now, &beacon(9, 1)), Err(PacketError::NotAMember(NodeId(9))));
    let other_cluster_beacon = super::encode_beacon(ClusterId([8; 16]), NodeId(1), 1 << 32);
    assert_eq!(net.node(0).handle_packet(now, &other_cluster_beacon), Err(PacketError::WrongCluster));
    net.node(0).send_goodbye(now);
    assert_eq!(net.node(0).handle_packet(now, &beacon(1, 1 << 32)), Err(PacketError::Stopped));
}

#[test]
fn rejects_invalid_packets_with_specific_error() {
    let mut net = converged_net(2, 11);
    let now = net.now();
    let valid = net.build_announcement(1, 0);
    let mut other_cluster = valid.clone();
    other_cluster[3] ^= 1;
    let mut other_version = valid.clone();
    other_version[0] = 9;
    let oversized = vec![HEARTBEAT_VERSION; PACKET_BYTES_MAX + 1];
    let mut with_trailing_bytes = valid.clone();
    with_trailing_bytes.extend([0; 5]);
    let own_packet = net.build_announcement(0, 1);
    let node = net.node(0);
    assert_eq!(node.handle_packet(now, &[]), Err(PacketError::InvalidSize(0)));
    assert_eq!(node.handle_packet(now, &oversized), Err(PacketError::InvalidSize(PACKET_BYTES_MAX + 1)));
    assert_eq!(node.handle_packet(now, &valid[..4]), Err(PacketError::InvalidSize(4)));
    assert_eq!(node.handle_packet(now, &other_version), Err(PacketError::UnsupportedVersion(9)));
    assert_eq!(node.handle_packet(now, &other_cluster), Err(PacketError::WrongCluster));
    assert_eq!(node.handle_packet(now, &valid[..9]), Err(PacketError::Malformed));
    assert_eq!(node.handle_packet(now, &with_trailing_bytes), Err(PacketError::Malformed));
    assert_eq!(node.handle_packet(now, &own_packet), Err(PacketError::DuplicateNodeId));
    assert_eq!(node.handle_packet(now, &valid), Ok(()));
    node.send_goodbye(now);
    assert_eq!(node.handle_packet(now, &valid), Err(PacketError::Stopped));
    assert_eq!(node.next_deadline(), None);
}

#[test]
fn corrupted_packets_never_panic() {
    use rand::RngExt;
    let mut rng = StdRng::seed_from_u64(1);
    let mut net = converged_net(5, 12);
    net.capture_packets = true;
    net.kill(4);
    net.run(6 * SECOND);
    let packets = std::mem::take(&mut net.captured_packets);
    for _ in 0..5_000 {
        let mut bytes = packets[rng.random_range(0..packets.len())].clone();
        for _ in 0..rng.random_range(1..4) {
            let offset = rng.random_range(9..bytes.len());
            bytes[offset] = rng.random();
        }
        bytes.truncate(rng.random_range(9..=bytes.len()));
        let now = net.now();
        let _ = net.node(0).handle_packet(now, &bytes);
        net.node(0).poll_timers(now);
        net.node(0).take_output();
        net.now += MS;
    }
    assert!(net.node(0).timers.len() < 1_000, "{}", net.node(0).timers.len());
}

const OUTBOUND: bool = true;
const INBOUND: bool = false;

/// Tells node 0 that a connection with node 1 has opened.
fn connect(net: &mut TestNetwork, is_outbound: bool) {
    let now = net.now();
    net.node(0).handle_connected(now, NodeId(1), is_outbound);
    net.collect_output(0);
}

/// Tells node 0 that a connection with node 1 has closed.
fn disconnect(net: &mut TestNetwork, is_outbound: bool) {
    let now = net.now();
    net.node(0).handle_disconnected(now, NodeId(1), is_outbound);
    net.collect_output(0);
}

/// `connection_only_since` returns `Some` while a member is connected but its heartbeats are missing.
#[test]
fn member_without_heartbeats_is_alive_while_connected_both_ways() {
    let mut net = TestNetwork::new(2, 1);
    net.partition(1);
    net.run(SECOND);
    net.state_changes.clear();
    connect(&mut net, OUTBOUND);
    assert_eq!(
        (net.state(0, 1), net.state_changes.len()),
        (LivenessState::Down, 0),
        "one direction is not enough"
    );
    connect(&mut net, INBOUND);
    assert_eq!(net.state(0, 1), LivenessState::Alive);
    assert_eq!(net.node(0).connection_only_since(NodeId(1)), Some(net.now));
    net.run(60 * SECOND);
    disconnect(&mut net, INBOUND);
    let states: Vec<LivenessState> = net.state_changes.iter().map(|(_, _, state)| *state).collect();
    assert_eq!(states, [LivenessState::Alive, LivenessState::Down]);
    assert_eq!(net.node(0).connection_only_since(NodeId(1)), None);
}

#[test]
fn connections_keep_member_alive_only_if_opened_after_heartbeats_stop() {
    let mut net = converged_net(2, 1);
    connect(&mut net, OUTBOUND);
    connect(&mut net, INBOUND);
    assert_eq!(
        (net.state_changes.len(), net.node(0).connection_only_since(NodeId(1))),
        (0, None),
        "the member was already alive through its heartbeats"
    );
    net.partition(1);
    net.run(10 * SECOND);
    assert_eq!(net.state(0, 1), LivenessState::Down);
    // The old connections are reported as closed only now, as new ones replace them.
    disconnect(&mut net, OUTBOUND);
    connect(&mut net, OUTBOUND);
    disconnect(&mut net, INBOUND);
    connect(&mut net, INBOUND);
    assert_eq!(net.state(0, 1), LivenessState::Alive);
    net.heal();
    net.state_changes.clear();
    net.run(10 * SECOND);
    assert_eq!(net.node(0).connection_only_since(NodeId(1)), None, "heartbeats have resumed");
    assert!(
        net.state_changes.iter().all(|(_, node, _)| *node == 0),
        "member 1 must not change state: {:?}",
        net.state_changes
    );
}

/// A node can receive a connection from a peer before it learns that the peer is a member.
#[test]
fn connections_opened_before_member_was_added_make_it_alive() {
    let mut net = TestNetwork::new(2, 1);
    let now = net.now();
    net.node(0).remove_member(now, NodeId(1));
    net.partition(1);
    connect(&mut net, INBOUND);
    connect(&mut net, OUTBOUND);
    assert_eq!(net.state(0, 1), LivenessState::Down);
    net.node(0).add_members(now, &[NodeId(1)]);
    net.state_changes.clear();
    net.collect_output(0);
    assert_eq!(net.state(0, 1), LivenessState::Alive);
    assert_eq!(
        net.state_changes.iter().map(|(_, _, state)| *state).collect::<Vec<_>>(),
        [LivenessState::Alive]
    );
}

//! Connection setup, modelled on the production transport. The dialer sends a hello, and the acceptor replies
//! with a welcome or refuses the connection.
//!
//! A host's *epoch* increases whenever its node starts or stops, so that events from before a restart can be
//! dropped. An *incarnation* is the ID of one run of a node. Each side learns the other's in the handshake.

use std::collections::VecDeque;
use std::time::Duration;

use gossip::bootstrap::WireVersions;
use gossip::core::Event;
use gossip::policy::connections::{Connection, HelloIds, check_hello};
use gossip::policy::outgoing::{CONNECT_TIMEOUT, IDLE_TIMEOUT, QUEUE_TIMEOUT};
use model::NodeId;

use super::{CAPABILITIES, ConnectionId, LOCAL_DELAY, Side, SimConnection};
use crate::host::{HostId, OutboundPeer};
use crate::world::{SimEvent, World};

// The assumed sizes of the handshake messages, which affect their delays.
const HELLO_BYTES: usize = 200;
const WELCOME_BYTES: usize = 100;

impl World {
    /// Starts to connect to `peer`, if a dial attempt is due.
    pub(crate) fn dial(&mut self, host: HostId, peer: NodeId) {
        let (now, mut is_due) = (self.now, false);
        // `expedite_dial` queues a second dial event without removing the original one. Only the event that
        // fires first may take effect.
        self.with_outbound(host, peer, |outbound| {
            is_due = outbound.next_dial_at.take_if(|at| *at <= now).is_some();
            // A dial that starts now makes `skip_backoff` unnecessary.
            outbound.skip_backoff &= !is_due;
        });
        let Some(sim_host) = self.hosts.get(&host).filter(|_| is_due) else { return };
        let (epoch, Some(member)) = (sim_host.epoch, sim_host.member()) else { return };
        let Some(outbound) = member.outbound.get(&peer) else { return };
        let (cluster, dialer_node, dialer_incarnation) = (member.cluster, member.node, member.incarnation);
        let Some(to) = self.net.resolve(&outbound.address).filter(|to| !self.net.is_partitioned(host, *to))
        else {
            return self
                .event_queue
                .push(now + CONNECT_TIMEOUT, SimEvent::DialFailed { host, epoch, peer, refused: false });
        };
        self.last_connection_id += 1;
        let id = ConnectionId(self.last_connection_id);
        let delay = self.net.sample_delay(host, to, HELLO_BYTES);
        let conn = SimConnection {
            dialer: host,
            acceptor: to,
            dialer_epoch: epoch,
            acceptor_epoch: 0,
            cluster,
            dialer_node,
            dialer_incarnation,
            acceptor_node: peer,
            acceptor_incarnation: None,
            dialer_open: false,
            acceptor_open: false,
            in_flight: VecDeque::new(),
            last_arrival: now,
            stalled_since: None,
            partial_frame_report_scheduled: false,
            is_broken: false,
            dialer_notified: false,
            acceptor_notified: false,
        };
        self.connections.insert(id, conn);
        self.with_outbound(host, peer, |outbound| outbound.conn = Some(id));
        self.event_queue.push(now + delay, SimEvent::Hello { conn: id });
    }

    fn with_outbound(&mut self, host: HostId, peer: NodeId, update: impl FnOnce(&mut OutboundPeer)) {
        let member = self.hosts.get_mut(&host).and_then(|host| host.member_mut());
        if let Some(outbound) = member.and_then(|member| member.outbound.get_mut(&peer)) {
            update(outbound);
        }
    }

    /// Skips the backoff before the next dial attempt, because the peer changed its address or connected to
    /// this host.
    pub(crate) fn expedite_dial(&mut self, host: HostId, peer: NodeId) {
        let (dial_at, mut was_expedited) = (self.now + LOCAL_DELAY, false);
        self.with_outbound(host, peer, |outbound| {
            outbound.backoff_until = Duration::ZERO;
            // If no dial is scheduled, the host is dialing or connected. It then skips its next backoff
            // instead.
            outbound.skip_backoff = outbound.next_dial_at.is_none();
            was_expedited = outbound.next_dial_at.is_some_and(|at| at > dial_at);
            outbound.next_dial_at = outbound.next_dial_at.map(|at| at.min(dial_at));
        });
        if was_expedited {
            self.event_queue.push(dial_at, SimEvent::Dial { host, epoch: self.epoch_of(host), peer });
        }
    }

    /// Handles a dialer's hello at the acceptor.
    pub(crate) fn handle_hello(&mut self, id: ConnectionId) {
        let Some(conn) = self.connections.get(&id) else { return };
        let (from, to, dialer_node, incarnation) =
            (conn.dialer, conn.acceptor, conn.dialer_node, conn.dialer_incarnation);
        let (expected_node, cluster, dialer_epoch) = (conn.acceptor_node, conn.cluster, conn.dialer_epoch);
        let now = self.now;
        let return_delay = self.net.sample_delay(to, from, WELCOME_BYTES);
        let epoch = self.epoch_of(to);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let (address, is_running) = (host.address.clone(), !host.is_down());
        if host.member().is_none() {
            // Either the host is down, or its node is running but has not joined a cluster yet. Only the
            // second case counts as a refusal.
            return self.fail_dial(id, now + return_delay, is_running);
        }
        let wire_versions = |host: HostId| self.hosts.get(&host).map(|host| host.wire_versions);
        if let (Some(dialer_versions), Some(acceptor_versions)) = (wire_versions(from), wire_versions(to))
            && !dialer_versions.overlaps(acceptor_versions)
        {
            let describe = |versions: WireVersions| format!("{} to {}", versions.oldest, versions.newest);
            self.trace.log(now, || {
                format!(
                    "{to} refuses {from}: wire versions {} offered, {} supported",
                    describe(dialer_versions),
                    describe(acceptor_versions)
                )
            });
            return self.fail_dial(id, now + return_delay, /* refused */ true);
        }
        let dialer_address = self.hosts.get(&from).map_or(address, |host| host.address.clone());
        let Some(member) = self.hosts.get_mut(&to).and_then(|host| host.member_mut()) else { return };
        let hello = HelloIds { cluster, from: dialer_node, to: Some(expected_node) };
        if check_hello(hello, member.cluster, member.node).is_err() {
            return self.fail_dial(id, now + return_delay, /* refused */ true);
        }
        let acceptor_incarnation = member.incarnation;
        let previous_inbound = member.inbound.insert(dialer_node, id);
        let outbound = member.outbound.get(&dialer_node);
        let outbound_id = outbound.and_then(|outbound| outbound.conn);
        let should_dial_back =
            outbound.is_some_and(|outbound| !outbound.is_open && outbound.address == dialer_address);
        let new_connection = Connection { is_outbound: false, incarnation };
        if let Some(previous_inbound) = previous_inbound
            .filter(|previous_inbound| self.is_superseded(*previous_inbound, Side::Acceptor, new_connection))
        {
            // The protocol state machine must learn that the old connection closed before it learns of the
            // new one.
            self.handle_connection_lost(previous_inbound, Side::Acceptor);
            self.event_queue.push(
                now + return_delay,
                SimEvent::ConnectionLost { conn: previous_inbound, side: Side::Dialer },
            );
        }
        if should_dial_back {
            self.expedite_dial(to, dialer_node);
        }
        if let Some(outbound_id) =
            outbound_id.filter(|outbound_id| self.is_superseded(*outbound_id, Side::Dialer, new_connection))
        {
            self.break_connection(outbound_id, /* closed_by */ Some(to), /* timed_out */ false);
        }
        let is_partitioned = self.net.is_partitioned(from, to);
        let Some(conn) = self.connections.get_mut(&id) else { return };
        // During a partition the welcome is lost. The dialer then sees a failed dial, and needs no separate
        // notification that the connection closed.
        (conn.acceptor_epoch, conn.acceptor_open, conn.acceptor_incarnation, conn.dialer_notified) =
            (epoch, true, Some(acceptor_incarnation), is_partitioned);
        self.handle_core_event(
            to,
            Event::Connected {
                peer: dialer_node,
                incarnation,
                address: Some(dialer_address),
                capabilities: CAPABILITIES,
            },
        );
        if is_partitioned {
            self.event_queue.push(
                now + CONNECT_TIMEOUT,
                SimEvent::DialFailed { host: from, epoch: dialer_epoch, peer: expected_node, refused: false },
            );
            self.event_queue
                .push(now + IDLE_TIMEOUT, SimEvent::ConnectionLost { conn: id, side: Side::Acceptor });
            return;
        }
        self.event_queue.push(now + return_delay, SimEvent::Welcome { conn: id });
    }

    /// Returns whether `new_connection` replaces the connection `id`. `side` is the local host's role,
    /// dialer or acceptor, in that connection.
    fn is_superseded(&self, id: ConnectionId, side: Side, new_connection: Connection) -> bool {
        let Some(conn) = self.connections.get(&id) else { return false };
        let (is_outbound, peer_incarnation) = match side {
            Side::Dialer => (true, conn.acceptor_incarnation),
            Side::Acceptor => (false, Some(conn.dialer_incarnation)),
        };
        peer_incarnation.is_some_and(|incarnation| {
            Connection { is_outbound, incarnation }.superseded_by(new_connection).is_some()
        })
    }

    /// Reports a failed attempt to the dialer. `refused` is set if a running node rejected the connection.
    fn fail_dial(&mut self, id: ConnectionId, at: Duration, refused: bool) {
        let Some(conn) = self.connections.remove(&id) else { return };
        let at =
            if self.net.is_partitioned(conn.dialer, conn.acceptor) { self.now + CONNECT_TIMEOUT } else { at };
        let event = SimEvent::DialFailed {
            host: conn.dialer,
            epoch: conn.dialer_epoch,
            peer: conn.acceptor_node,
            refused,
        };
        self.event_queue.push(at, event);
    }

    /// Handles the acceptor's welcome at the dialer, which opens the connection.
    pub(crate) fn handle_welcome(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(conn) = self.connections.get_mut(&id) else { return };
        let (from, peer, incarnation, epoch) =
            (conn.dialer, conn.acceptor_node, conn.acceptor_incarnation, conn.dialer_epoch);
        let is_broken = conn.is_broken;
        let Some(incarnation) = incarnation.filter(|_| !is_broken && epoch == self.epoch_of(from)) else {
            return self.break_connection(id, /* closed_by */ None, /* timed_out */ false);
        };
        let Some(member) = self.hosts.get_mut(&from).and_then(|host| host.member_mut()) else { return };
        let inbound_id = member.inbound.get(&peer).copied();
        match member.outbound.get_mut(&peer) {
            Some(outbound) if outbound.conn == Some(id) => {
                (outbound.is_open, outbound.connected_at, outbound.is_dialing, outbound.skip_backoff) =
                    (true, now, false, false);
            }
            _ => return self.break_connection(id, Some(from), /* timed_out */ false),
        }
        if let Some(conn) = self.connections.get_mut(&id) {
            conn.dialer_open = true;
        }
        let new_connection = Connection { is_outbound: true, incarnation };
        if let Some(existing) =
            inbound_id.filter(|existing| self.is_superseded(*existing, Side::Acceptor, new_connection))
        {
            self.break_connection(existing, Some(from), /* timed_out */ false);
        }
        self.handle_core_event(
            from,
            Event::Connected { peer, incarnation, address: None, capabilities: CAPABILITIES },
        );
        self.drain_queue(from, peer);
    }

    /// Backs off after a failed dial attempt, and drops the queued frames if they have waited too long. If a
    /// running peer `refused` the connection, the backoff jumps to its maximum.
    pub(crate) fn handle_dial_failed(&mut self, host: HostId, peer: NodeId, refused: bool) {
        let now = self.now;
        let jitter = self.net.backoff_jitter(host);
        let mut queue_timed_out = false;
        self.with_outbound(host, peer, |outbound| {
            if outbound.is_open {
                return;
            }
            (outbound.conn, outbound.is_dialing) = (None, false);
            if refused {
                outbound.backoff.set_to_max();
            }
            outbound.backoff_until = now + outbound.backoff.next_delay(jitter);
            if std::mem::take(&mut outbound.skip_backoff) {
                outbound.backoff_until = now;
            }
            queue_timed_out =
                outbound.queue.oldest_queued_at().is_some_and(|since| now >= since + QUEUE_TIMEOUT);
            if queue_timed_out {
                outbound.clear_queue();
            }
        });
        if queue_timed_out {
            self.handle_core_event(host, Event::Disconnected { peer, is_outbound: true });
        }
        self.drain_queue(host, peer);
    }
}

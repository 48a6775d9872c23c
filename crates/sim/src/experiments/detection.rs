//! Measures the failure detector in isolation, on a network with delay and loss. It reports how often a live
//! node is marked down, and how long all members take to detect a crash.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::clock::Now;
use gossip::liveness::{Liveness, LivenessConfig, LivenessState};
use model::{ClusterId, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;

use super::host_id;
use crate::network::{Network, NetworkConfig};
use crate::world::{EventQueue, RngSource};

/// The parameters of a failure detection experiment.
#[derive(Clone, Debug)]
pub struct DetectionConfig {
    /// The number of members, from 2 to [`super::FULL_NODES_MAX`].
    pub node_count: usize,
    /// The datagram loss rate, in thousandths.
    pub loss_permille: u32,
    /// The simulated duration of the first phase, in which no member crashes.
    pub duration: Duration,
    /// The number of crashes in the second phase. Members crash one at a time and then restart.
    pub crash_count: u32,
    /// The configuration of the failure detector.
    pub liveness: LivenessConfig,
    /// The seed from which all randomness derives.
    pub seed: u64,
}

/// The results of a failure detection experiment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DetectionReport {
    /// The number of members multiplied by the duration, in hours, of the phase without crashes.
    pub node_hours: f64,
    /// The number of periods during which at least one member considered a live member down.
    pub false_positive_periods: u64,
    /// The number of times that any member marked a live member as down. Unlike `false_positive_periods`,
    /// this counts each observer separately.
    pub false_down_verdicts: u64,
    /// The number of times that any member marked another as suspect.
    pub suspicions: u64,
    /// The number of datagrams sent per member per second.
    pub datagram_rate: f64,
    /// The number of datagram bytes sent per member per second.
    pub byte_rate: f64,
    /// The mean time from a crash until the first member detects it.
    pub mean_first_detection: Duration,
    /// The mean time from a crash until all members have detected it.
    pub mean_full_detection: Duration,
    /// The longest time from a crash until all members have detected it.
    pub max_full_detection: Duration,
    /// The number of crashes that some member did not detect within a minute.
    pub undetected_crashes: u32,
}

impl DetectionReport {
    /// Returns the number of false positives per 1,000 node-hours.
    pub fn false_positives_per_thousand_hours(&self) -> f64 {
        self.false_positive_periods as f64 * 1_000.0 / self.node_hours.max(f64::MIN_POSITIVE)
    }
}

/// The time within which all members must detect a crash.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that members get to discover each other after a start or restart.
const WARMUP: Duration = Duration::from_secs(30);
const CLUSTER: ClusterId = ClusterId([7; 16]);

enum SimEvent {
    Timer { node: usize },
    Datagram { to: usize, bytes: Vec<u8> },
}

struct DetectionSim {
    now: Duration,
    event_queue: EventQueue<SimEvent>,
    /// The failure detector of each node, or `None` while the node is crashed.
    detectors: Vec<Option<Liveness>>,
    /// The time of each node's next scheduled timer event.
    timers: Vec<Option<Duration>>,
    /// For each node, the nodes that consider it down.
    marked_down_by: Vec<BTreeSet<usize>>,
    net: Network,
    rng: StdRng,
    /// The epoch of the most recently started node. An epoch is part of a node's SWIM identity, and each
    /// start uses a higher epoch.
    epoch: u64,
    liveness: LivenessConfig,
    datagrams_sent: u64,
    bytes_sent: u64,
    false_down_verdicts: u64,
    false_positive_periods: u64,
    suspicions: u64,
}

/// Runs the experiment. Calls `progress` periodically with the completed fraction.
pub fn measure_detection(config: &DetectionConfig, progress: &mut dyn FnMut(f64)) -> DetectionReport {
    let mut sim = DetectionSim::new(config);
    sim.run_for(WARMUP);
    // Exclude the warmup from the results.
    (sim.datagrams_sent, sim.bytes_sent) = (0, 0);
    (sim.false_down_verdicts, sim.false_positive_periods, sim.suspicions) = (0, 0, 0);
    let progress_steps = 100;
    for step in 0..progress_steps {
        sim.run_for(config.duration / progress_steps);
        progress(f64::from(step + 1) / f64::from(progress_steps + config.crash_count));
    }
    let node_seconds = config.node_count as f64 * config.duration.as_secs_f64();
    let mut report = DetectionReport {
        node_hours: node_seconds / 3_600.0,
        false_positive_periods: sim.false_positive_periods,
        false_down_verdicts: sim.false_down_verdicts,
        suspicions: sim.suspicions,
        datagram_rate: sim.datagrams_sent as f64 / node_seconds.max(1.0),
        byte_rate: sim.bytes_sent as f64 / node_seconds.max(1.0),
        ..DetectionReport::default()
    };
    let (mut first_detection_sum, mut full_detection_sum) = (Duration::ZERO, Duration::ZERO);
    for crash in 0..config.crash_count {
        match sim.measure_crash() {
            Some((first_detection, full_detection)) => {
                first_detection_sum += first_detection;
                full_detection_sum += full_detection;
                report.max_full_detection = report.max_full_detection.max(full_detection);
            }
            None => report.undetected_crashes += 1,
        }
        progress(f64::from(progress_steps + crash + 1) / f64::from(progress_steps + config.crash_count));
    }
    let detected_crashes = config.crash_count.saturating_sub(report.undetected_crashes).max(1);
    (report.mean_first_detection, report.mean_full_detection) =
        (first_detection_sum / detected_crashes, full_detection_sum / detected_crashes);
    report
}

impl DetectionSim {
    fn new(config: &DetectionConfig) -> Self {
        let rng_source = RngSource::new(config.seed);
        let network = NetworkConfig { loss_permille: config.loss_permille, ..NetworkConfig::default() };
        let mut sim = Self {
            now: Duration::ZERO,
            event_queue: EventQueue::default(),
            detectors: (0..config.node_count).map(|_| None).collect(),
            timers: vec![None; config.node_count],
            marked_down_by: vec![BTreeSet::new(); config.node_count],
            net: Network::with_rng_per_sender(network, rng_source),
            // The label only selects the random stream. Changing it would change the results for every seed.
            rng: rng_source.derive("hearts", [0, 0]),
            epoch: 1,
            liveness: config.liveness.clone(),
            datagrams_sent: 0,
            bytes_sent: 0,
            false_down_verdicts: 0,
            false_positive_periods: 0,
            suspicions: 0,
        };
        for node in 0..config.node_count {
            sim.now += Duration::from_millis(1);
            sim.start(node);
        }
        sim
    }

    fn current_time(&self) -> Now {
        Now { mono: self.now, wall_ms: self.now.as_millis() as u64 }
    }

    fn start(&mut self, node: usize) {
        self.epoch += 1;
        let (now, seed) = (self.current_time(), self.rng.random());
        let mut detector = Liveness::new(node_id(node), CLUSTER, self.epoch, seed, self.liveness.clone());
        detector.add_members(now, &(0..self.detectors.len()).map(node_id).collect::<Vec<_>>());
        if let Some(slot) = self.detectors.get_mut(node) {
            *slot = Some(detector);
        }
        self.process_output(node);
    }

    fn run_for(&mut self, duration: Duration) {
        let deadline = self.now + duration;
        while let Some((at, event)) = self.event_queue.pop(deadline) {
            self.now = self.now.max(at);
            self.dispatch(event);
        }
        self.now = deadline;
    }

    fn dispatch(&mut self, event: SimEvent) {
        let now = self.current_time();
        let node = match event {
            SimEvent::Timer { node } => {
                let Some(timer) = self.timers.get_mut(node) else { return };
                if timer.is_none_or(|at| at > self.now) {
                    return;
                }
                *timer = None;
                let Some(Some(detector)) = self.detectors.get_mut(node) else { return };
                detector.poll_timers(now);
                node
            }
            SimEvent::Datagram { to, bytes } => {
                let Some(Some(detector)) = self.detectors.get_mut(to) else { return };
                // A rejected packet does not change the detector's state.
                let _ = detector.handle_packet(now, &bytes);
                to
            }
        };
        self.process_output(node);
    }

    /// Sends a node's outgoing datagrams, records the liveness changes that it reports, and schedules its
    /// next timer.
    fn process_output(&mut self, node: usize) {
        let Some(Some(detector)) = self.detectors.get_mut(node) else { return };
        let (output, next_deadline) = (detector.take_output(), detector.next_deadline());
        for (to, bytes) in output.packets {
            self.datagrams_sent += 1;
            self.bytes_sent += bytes.len() as u64;
            let to = to.0.saturating_sub(1) as usize;
            for delay in self.net.datagram_delays(host_id(node), host_id(to), bytes.len()) {
                self.event_queue.push(self.now + delay, SimEvent::Datagram { to, bytes: bytes.clone() });
            }
        }
        for (observed_node, state) in output.changes {
            self.record_verdict(node, observed_node.0.saturating_sub(1) as usize, state);
        }
        let Some(at) = next_deadline.map(|at| at.max(self.now)) else { return };
        let Some(timer) = self.timers.get_mut(node) else { return };
        if timer.is_none_or(|timer| at < timer) {
            *timer = Some(at);
            self.event_queue.push(at, SimEvent::Timer { node });
        }
    }

    /// Records that `observer` now considers `observed_node` to be in `state`.
    fn record_verdict(&mut self, observer: usize, observed_node: usize, state: LivenessState) {
        let is_alive = self.detectors.get(observed_node).is_some_and(Option::is_some);
        let Some(marked_down_by) = self.marked_down_by.get_mut(observed_node) else { return };
        if state != LivenessState::Down {
            marked_down_by.remove(&observer);
        }
        match state {
            LivenessState::Down => {
                self.false_positive_periods += u64::from(is_alive && marked_down_by.is_empty());
                self.false_down_verdicts += u64::from(is_alive && marked_down_by.insert(observer));
                marked_down_by.insert(observer);
            }
            LivenessState::Suspect => self.suspicions += 1,
            _ => {}
        }
    }

    /// Crashes a random node at a random time and later restarts it. Returns how long the first member and
    /// the last member took to detect the crash, or `None` if some member did not detect it.
    fn measure_crash(&mut self) -> Option<(Duration, Duration)> {
        let node = self.rng.random_range(0..self.detectors.len());
        let delay = Duration::from_micros(self.rng.random_range(0..1_000_000));
        self.run_for(delay);
        let crashed_at = self.now;
        if let (Some(slot), Some(timer)) = (self.detectors.get_mut(node), self.timers.get_mut(node)) {
            (*slot, *timer) = (None, None);
        }
        // Datagrams in flight to the crashed node are dropped, but those that it already sent still arrive.
        let observer_count = self.detectors.len() - 1;
        let count_detections = |sim: &Self| sim.marked_down_by.get(node).map_or(0, BTreeSet::len);
        let (mut first_detection, mut full_detection) = (None, None);
        while full_detection.is_none() && self.now < crashed_at + DETECTION_TIMEOUT {
            self.run_for(Duration::from_millis(10));
            if first_detection.is_none() && count_detections(self) > 0 {
                first_detection = Some(self.now - crashed_at);
            }
            if count_detections(self) == observer_count {
                full_detection = Some(self.now - crashed_at);
            }
        }
        if let Some(observers) = self.marked_down_by.get_mut(node) {
            observers.clear();
        }
        self.marked_down_by.iter_mut().for_each(|marked_down_by| {
            marked_down_by.remove(&node);
        });
        self.start(node);
        self.run_for(WARMUP);
        Some((first_detection?, full_detection?))
    }
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

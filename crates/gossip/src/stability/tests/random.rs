//! A randomized model test of the *watermark*, the time up to which every member has every write.
//!
//! Each member is modeled as a set of writes, and each write by its ID (a `Dot`). Members write, sync
//! in anti-entropy *sessions*, restart and are restored from backups.
//!
//! A node's *summary vector* has one time, or *component*, per member: the node has all writes that the
//! member had at that time. Members *publish* (gossip) an extract of their vectors, and the watermark is
//! computed from these publications.

use std::collections::{BTreeMap, BTreeSet};

use model::{Dot, Hlc, NodeId, WriterId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{id, membership};
use crate::membership::Membership;
use crate::stability::CatchUpOutcome;
use crate::stability::{
    MergeMode, Publication, PublicationTable, PublisherState, StabilityState, compute_watermark,
};

/// A member of the model.
#[derive(Clone)]
struct Member {
    local_id: NodeId,
    state: StabilityState,
    writes: BTreeSet<Dot>,
    /// False while the member is *behind*, which means that it may lack writes below the watermark.
    is_caught_up: bool,
    publications: PublicationTable,
    /// Increases at each start, and serves as the writer ID.
    incarnation: u64,
    clock_ms: u64,
    clock_skew_ms: u64,
    /// A saved copy of `state`, `writes` and `is_caught_up`.
    backup: Option<(StabilityState, BTreeSet<Dot>, bool)>,
}

impl Member {
    /// Advances the member's clock and returns a new timestamp.
    fn tick(&mut self, now: u64) -> Hlc {
        self.clock_ms = (self.clock_ms + 1).max(now + self.clock_skew_ms);
        Hlc::new(self.clock_ms, 0)
    }

    fn publish(&mut self, membership: &Membership, now: u64) {
        let time = self.tick(now);
        self.state.published_at = time;
        let vector = self.state.full_vector(self.local_id, time, membership);
        let publisher_state = PublisherState {
            membership_version: membership.member_set_hash(),
            // The time of the last reconfiguration: a restart or a change of the membership.
            reconfigured_at: self.state.reconfigured_at,
            // In this model, a member never announces that its disk may be a restored backup.
            unvalidated: false,
        };
        let publication = Publication::new(self.local_id, publisher_state, &vector, &self.publications);
        self.publications.insert(self.local_id, publication, self.local_id);
    }

    fn raise_watermark(&mut self, watermark: Hlc, membership: &Membership) {
        self.state.watermark = self.state.watermark.max(watermark);
        self.clock_ms = self.clock_ms.max(self.state.watermark.millis());
        if self.state.lags_watermark(self.local_id, membership) {
            self.is_caught_up = false;
        }
    }

    fn start_incarnation(&mut self, now: u64) {
        self.incarnation += 1;
        let time = self.tick(now);
        self.state.start_incarnation(time);
        self.publications = PublicationTable::default();
    }
}

/// Runs random writes, sessions, publications, restarts and restores. No write is ever garbage-collected.
/// Returns how often a watermark advanced, and how many backups were restored.
///
/// In addition to `check_invariants`, each step checks that new writes are above the watermark, and that only
/// a restore lowers a watermark or a vector component.
fn run_model(seed: u64) -> (u64, u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let member_count = rng.random_range(2..=4);
    let membership = membership(member_count);
    let mut members: BTreeMap<NodeId, Member> = BTreeMap::new();
    for n in 1..=member_count {
        let state = StabilityState::default();
        let clock_skew_ms = [0, 0, 700, 90_000][rng.random_range(0..4)];
        let (writes, publications) = (BTreeSet::new(), PublicationTable::default());
        let mut member = Member {
            local_id: id(n),
            state,
            writes,
            is_caught_up: true,
            publications,
            incarnation: n * 1_000,
            clock_ms: 0,
            clock_skew_ms,
            backup: None,
        };
        member.start_incarnation(1_000);
        members.insert(id(n), member);
    }
    let (mut now, mut watermark_advances, mut restores) = (1_000_u64, 0, 0);
    for _ in 0..600 {
        now += rng.random_range(0..2_500);
        let (a, b) = (id(rng.random_range(1..=member_count)), id(rng.random_range(1..=member_count)));
        let member = members.get_mut(&a).unwrap();
        let state_before = member.state.clone();
        let restores_before = restores;
        // The arms are, in order: a write, a publication, a backup, a restart, a restore and a session. The
        // width of each range is its probability in percent.
        match rng.random_range(0..100) {
            0..30 if member.is_caught_up => {
                let hlc = member.tick(now);
                assert!(
                    hlc > member.state.watermark,
                    "seed {seed}: a new write is at or below the watermark"
                );
                let dot = Dot { hlc, writer: WriterId(member.incarnation) };
                member.writes.insert(dot);
            }
            30..45 => member.publish(&membership, now),
            45..50 => {
                member.backup = Some((member.state.clone(), member.writes.clone(), member.is_caught_up));
            }
            50..53 => member.start_incarnation(now),
            53 => {
                if let Some((state, writes, is_caught_up)) = member.backup.clone() {
                    (member.state, member.writes, member.is_caught_up) = (state, writes, is_caught_up);
                    (member.clock_ms, restores) = (0, restores + 1);
                    member.start_incarnation(now);
                }
            }
            _ if a != b => run_session(&mut members, a, b, &membership, &mut rng),
            _ => {}
        }
        let was_restored = restores > restores_before;
        for member in members.values_mut() {
            let local_vector = member.state.vector.clone();
            let result = compute_watermark(
                &membership,
                membership.member_set_hash(),
                &member.publications,
                &local_vector,
            );
            let previous_watermark = member.state.watermark;
            member.raise_watermark(result.watermark.unwrap_or_default(), &membership);
            watermark_advances += u64::from(member.state.watermark > previous_watermark);
        }
        let state_after = &members[&a].state;
        assert!(was_restored || state_after.watermark >= state_before.watermark);
        assert!(
            was_restored || state_before.vector.iter().all(|(id, time)| state_after.vector.get(id) >= time)
        );
        check_invariants(&members, &membership, seed);
    }
    (watermark_advances, restores)
}

/// Checks that no caught-up member lacks a write at or below its watermark. Writes that a restore has erased
/// from every member do not count.
fn check_invariants(members: &BTreeMap<NodeId, Member>, membership: &Membership, seed: u64) {
    let all_writes: BTreeSet<Dot> = members.values().flat_map(|m| m.writes.iter().copied()).collect();
    for member in members.values().filter(|member| member.is_caught_up) {
        let stable_writes = all_writes.iter().filter(|dot| dot.hlc <= member.state.watermark);
        let missing: Vec<&Dot> = stable_writes.filter(|dot| !member.writes.contains(dot)).collect();
        assert!(missing.is_empty(), "seed {seed}: {:?} lacks {missing:?}", member.local_id);
        assert!(
            member.state.watermark <= member.state.stable_time(member.local_id, membership),
            "seed {seed}: the watermark exceeds a component of a caught-up member"
        );
    }
}

/// Models an anti-entropy session between `a` and `b`. The *merge mode*, which depends on which sides are
/// behind, decides which writes they exchange. Each side then merges the summary vector that the other had at
/// the start of the session.
fn run_session(
    members: &mut BTreeMap<NodeId, Member>,
    a: NodeId,
    b: NodeId,
    membership: &Membership,
    rng: &mut StdRng,
) {
    let watermark = members[&a].state.watermark.max(members[&b].state.watermark);
    let (publications_a, publications_b) =
        (members[&a].publications.clone(), members[&b].publications.clone());
    for (local_id, remote_publications) in [(a, publications_b), (b, publications_a)] {
        let member = members.get_mut(&local_id).unwrap();
        for (id, publication) in remote_publications.iter().filter(|(id, _)| *id != local_id) {
            member.publications.insert(id, publication.clone(), local_id);
        }
        member.raise_watermark(watermark, membership);
    }
    let all_behind = members.values().all(|member| !member.is_caught_up);
    let vectors = [a, b].map(|id| {
        let publication = members[&id].publications.get(id)?;
        Some(members[&id].state.full_vector(id, publication.published_at, membership))
    });
    let write_sets = [a, b].map(|id| members[&id].writes.clone());
    let is_behind = [a, b].map(|id| !members[&id].is_caught_up);
    let mut skipped_any_write = false;
    let mut accepted_writes = [BTreeSet::new(), BTreeSet::new()];
    for side in 0..2 {
        let mode = MergeMode::from_flags(is_behind[side], is_behind[1 - side], all_behind);
        for dot in write_sets[1 - side].difference(&write_sets[side]) {
            // The *authority* is the side that is caught up while its peer is behind. The authority ignores
            // the peer's extra writes below the watermark. In `NoAuthority` mode, both sides are behind.
            // Neither side can tell whether such a write is still valid, so the session skips it and remains
            // incomplete.
            match mode {
                MergeMode::NoAuthority if dot.hlc <= watermark => skipped_any_write = true,
                MergeMode::Authority if dot.hlc <= watermark => {}
                _ => {
                    accepted_writes[side].insert(*dot);
                }
            }
        }
    }
    for (side, local_id) in [a, b].into_iter().enumerate() {
        let mode = MergeMode::from_flags(is_behind[side], is_behind[1 - side], all_behind);
        let member = members.get_mut(&local_id).unwrap();
        member.writes.extend(&accepted_writes[side]);
        // The side that is behind drops its own extra writes below the watermark.
        if mode == MergeMode::Behind {
            let remote_writes = &write_sets[1 - side];
            member.writes.retain(|dot| dot.hlc > watermark || remote_writes.contains(dot));
        }
        // Vectors are merged only after a complete session. A session is incomplete if it skipped a write, or
        // if the peer's final frame was lost, which happens 15% of the time.
        if skipped_any_write || rng.random_bool(0.15) {
            continue;
        }
        if let Some(vector) = &vectors[1 - side] {
            member.state.vector.merge(vector, membership);
        }
        if matches!(mode, MergeMode::UpToDate | MergeMode::Behind) {
            // The session has recovered everything that a restored backup could lack.
            let (validates_disk, own_writes_on_peer_until) = (true, Hlc::ZERO);
            let outcome = member.state.handle_session_completed(
                local_id,
                membership,
                validates_disk,
                own_writes_on_peer_until,
            );
            member.is_caught_up = outcome == CatchUpOutcome::CaughtUp;
        }
    }
}

#[test]
fn caught_up_members_have_all_writes_below_watermark() {
    let (mut watermark_advances, mut restores) = (0, 0);
    for seed in 0..120 {
        let (run_advances, run_restores) = run_model(seed);
        (watermark_advances, restores) = (watermark_advances + run_advances, restores + run_restores);
    }
    assert!(
        watermark_advances > 800 && restores > 300,
        "too little coverage: {watermark_advances} watermark advances and {restores} restores"
    );
}

//! Scoped followers in random plans, and the check `scope`: a follower receives and stores only the keys that its scope
//! and its token allow.

use std::time::Duration;

use bytes::Bytes;
use follow::codec::{ENTRIES_BYTES_MAX, FrameReader};
use follow::frames::{Control, UpstreamFrame};
use follow::replicates;
use merkle::RangeDigest;
use model::{Key, Scope};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use storage::Store;

use super::{FollowerFault, FollowerId};
use crate::fault::Fault;
use crate::plan::Plan;
use crate::world::{RngSource, World};

/// Many of these include each other, so that scoped relays get children. The empty text stands for all keys.
const RELAY_SCOPES: [&str; 4] = ["", "k", "k0,k1,k2,k3", "k1,k2"];
const LEAF_SCOPES: [&str; 8] = ["", "k", "k0,k2", "k1", "k1,k2", "k10,k11,k3", "k2", "k4,k5,k6,k7"];

/// Gives most followers of a plan a scope, and changes some of those later.
pub(super) fn add_scopes(plan: &mut Plan) {
    let rng = &mut RngSource::new(plan.config.seed).derive("scopes", [0, 0]);
    for (id, settings, _) in &mut plan.config.fleet.followers {
        let choices: &[&str] = if settings.may_relay { &RELAY_SCOPES } else { &LEAF_SCOPES };
        settings.scope = random_scope(choices, rng);
        settings.token_scope.clone_from(&settings.scope);
        if rng.random_ratio(1, 4) {
            let at: Duration = plan.end.mul_f64(rng.random_range(0.1..1.0));
            let fault = FollowerFault::ChangeScope(random_scope(choices, rng));
            plan.faults.push((at, Fault::Follower { follower: *id, fault }));
        }
    }
}

fn random_scope(choices: &[&str], rng: &mut StdRng) -> Option<Scope> {
    choices.choose(rng)?.parse().ok()
}

/// Returns the root that a follower with this scope has if it equals `store`. It reads the entries instead of a tally.
pub(crate) fn root_within(store: &Store, scope: Option<&Scope>) -> Option<RangeDigest> {
    if scope.is_none() {
        return Some(store.root());
    }
    let watermark = store.gc_bounds().watermark;
    let mut rows = store.read_range(None, 0, u64::MAX, usize::MAX, usize::MAX).ok()?.rows;
    rows.retain(|(key, stored)| {
        let is_collected = stored.entry.is_tombstone() && stored.entry.context().max_timestamp() <= watermark;
        replicates(scope, key.as_bytes()) && !is_collected
    });
    Some(
        rows.iter()
            .map(|(_, stored)| RangeDigest::from_entry(stored.digest))
            .fold(RangeDigest::ZERO, RangeDigest::add),
    )
}

/// Decodes the frames of one stream to a follower.
#[derive(Default)]
pub(super) struct Capture(FrameReader);

impl Capture {
    pub(super) fn decode(&mut self, chunks: &[Bytes]) -> Vec<UpstreamFrame> {
        chunks.iter().for_each(|chunk| self.0.push(chunk));
        std::iter::from_fn(|| self.0.next_upstream_frame(ENTRIES_BYTES_MAX).ok()?).collect()
    }
}

impl World {
    /// Returns the scopes of a follower and of its token.
    pub(super) fn scope_limits(&self, id: FollowerId) -> Vec<Scope> {
        let settings = self.fleet.followers.get(&id).map(|host| &host.settings);
        settings
            .into_iter()
            .flat_map(|settings| settings.scope.iter().chain(&settings.token_scope))
            .cloned()
            .collect()
    }

    /// Checks a frame to a follower that has a scope or a scoped token.
    pub(super) fn check_frame_in_scope(&mut self, id: FollowerId, frame: UpstreamFrame) {
        let keys: Vec<Key> = match frame {
            UpstreamFrame::Entries { entries, .. } => entries.into_iter().map(|(key, _)| key).collect(),
            UpstreamFrame::Patch { key, .. } => vec![key],
            UpstreamFrame::Control(Control::RoundStart(start)) if start.session.is_some() => {
                return self.record_check("scope", Err(format!("{id} receives the summary of a whole tree")));
            }
            UpstreamFrame::Control(_) => return,
        };
        for scope in self.scope_limits(id) {
            if let Some(key) = keys.iter().find(|key| !replicates(Some(&scope), key.as_bytes())) {
                self.record_check("scope", Err(format!("{id} receives {key}, which is outside {scope}")));
            }
        }
    }
}

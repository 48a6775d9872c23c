//! The safety rules of followers, which the simulator can disable one at a time. A real node always enforces
//! all of them. See [`gossip::rules`], which does the same for members.

use std::fmt;

gossip::define_rules! {
    /// A stale relay would otherwise resurrect a value whose tombstone the follower has removed.
    RejectOlderRounds(F1) = "a follower accepts no round with a lower watermark or horizon than its own",
    /// Children would otherwise take the keys that the node lacks for deletes.
    BehindNodeStartsNoRound(F2) = "a node that is behind starts no round above its completed watermark",
    /// After an interrupted round, a stale upstream could otherwise undo the deletes of that round.
    RaiseBoundsBeforeApplying(F3) = "a follower persists a round's watermark before it applies entries",
    /// The same could happen if the upstream removes a tombstone in the middle of a round.
    FramesCarryBounds(F4) = "each frame of entries carries the watermark from after the entries were read",
    /// A change of upstream would otherwise roll back the writes that the new upstream has not received yet.
    MergeUnseenWrites(F5) = "a follower merges an entry if the upstream has not seen all of the local entry",
    /// A write that the members have lost would otherwise hide the members' value forever.
    ReplaceSeenEntries(F6) = "a follower replaces its entry if the upstream has seen all of it",
    /// A deleted value whose tombstone is gone would otherwise survive as a sibling.
    MergeCoversWatermark(F7) = "a follower's merge treats all writes up to the watermark as seen by the upstream",
    /// A key that the upstream never had is not in its feed, and would otherwise never be removed.
    FeedCompletesOnlyExactReplica(F8) = "a feed round completes a watermark only if the replica equals the upstream's",
    /// After a crash, a follower would otherwise claim a watermark without having its data.
    FlushBeforeSavingComplete(F9) = "a follower persists the completed watermark only after flushing the data",
    /// A follower would otherwise vouch for deletes that it has not applied yet.
    VouchOnlyForComplete(F10) = "tombstone removal and context token checks use the completed watermark",
    /// The follower's children would otherwise take its lost records for deletes.
    RestartEmptyAfterLoss(F11) = "a follower that has lost records restarts empty",
    /// The staleness would otherwise omit the time that a round spent in queues and on the network.
    StalenessFromHeartbeat(F12) = "staleness is measured from the follower's own heartbeat",
    /// A deleted value would otherwise be reported as fresh.
    BehindFollowerStaysStale(F13) = "a follower that is behind and inexact does not refresh its staleness",
    /// A delete that overtook its value would otherwise not be passed on.
    FeedHasEveryChange(F14) = "the feed includes changes that affect only an entry's context",
    /// A follower with a fast clock would otherwise delete unexpired values.
    HorizonOnlyFromUpstream(F15) = "a follower removes expired values only up to its upstream's horizon",
    /// A watch that resumes after a restart or a reset would otherwise miss changes silently.
    WatchIdsBelongToOneRun(F16) = "the event IDs of watches are valid for one run of one store",
    /// A follower could otherwise stay stale forever without telling anyone why.
    ReportBlocked(F17) = "a follower that finds no acceptable upstream reports the reason",
    /// A wrong URL, an empty cluster or a faulty relay could otherwise erase a follower's data.
    ResetNeedsSeed(F18) = "a follower replaces its data only for a reset that a seed confirms",
    /// A redirect could otherwise make a follower send its token unencrypted.
    NeverDowngrade(F19) = "a follower never follows a redirect from HTTPS to HTTP",
    /// One slow child could otherwise use up its upstream's memory.
    BoundChildResources(F20) = "an upstream bounds the data in flight to each child",
    /// The holder of a leaf's token could otherwise attract other followers and receive their tokens.
    RelayNeedsRight(F21) = "only a caller with the relay right is offered in redirects or displaces a leaf",
    /// A stolen follower would otherwise keep receiving data after its token was revoked.
    RecheckTokens(F22) = "an upstream rechecks a child's token at every heartbeat",
    /// The feed, or the answer to a request, would otherwise disclose other keys.
    SendOnlyScope(F23) = "an upstream sends a scoped child only the entries of its scope",
    /// The holder of a scoped token could otherwise ask for all data.
    TokenLimitsScope(F24) = "an upstream accepts only a scope that the caller's token allows",
    /// The child would otherwise take the keys that the relay lacks for deletes.
    UpstreamHoldsScope(F25) = "a relay accepts only a scope that its own includes",
    /// The child could otherwise guess other values from the roots, and only walks could verify its replica.
    ScopeHasOwnRoot(F26) = "a scoped child receives the root of its scope, and never that of the store",
    /// Writes to other keys would otherwise cost the child traffic.
    SkipChangesOutsideScope(F27) = "changes outside a child's scope advance its position without a round",
    /// A long walk would otherwise lose its position in the log, and start again forever.
    FeedContinuesInWalk(F28) = "the feed continues during a walk",
    /// A follower would otherwise stay stale for as long as tombstones are removed during its walks.
    CollectedTombstoneIsExact(F29) = "a scoped follower's tombstone below a frame's watermark counts as equal to an absent entry",
    /// The follower would otherwise keep the keys of its old scope, and serve a partial copy of the new one.
    NewScopeFillsNewStore(F30) = "a follower whose scope has changed fills a new store",
    /// Followers would otherwise be stranded if a majority is lost before its latest GC bounds have reached the other members.
    MemberServesHigherBounds(F31) = "a member serves a child with higher GC bounds if its own data and clock have reached them",
    /// A restored member would otherwise resurrect a value whose tombstone the follower has removed.
    HigherBoundsNeedData(F32) = "a member states no watermark up to which it may lack writes",
}

impl Rule {
    /// Returns the rule with this ID, ignoring case.
    pub fn from_id(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| rule.id().eq_ignore_ascii_case(id))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.id())
    }
}

/// The set of enabled rules. By default all rules are enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    disabled: u32,
}

impl Rules {
    /// Returns this set with `rule` disabled.
    #[must_use]
    pub fn without(self, rule: Rule) -> Self {
        Self { disabled: self.disabled | 1 << rule as u32 }
    }

    pub fn is_enabled(self, rule: Rule) -> bool {
        self.disabled & 1 << rule as u32 == 0
    }
}

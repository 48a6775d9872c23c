//! The protocol's safety rules, which the simulator can disable one at a time.
//!
//! Each rule prevents a hazard, such as a lost write or a resurrected value, and has that hazard's ID (`H1`,
//! `H2`, ..., `T1`, ... for counters, hashes, sets and TTL updates, `Q1`, ... for quotas, or `C1`, ... for conditions). A real node always enforces every
//! rule; no setting or message can disable one. The simulator disables a rule to confirm that its checkers detect
//! the resulting failure. This shows that the checkers would also notice that failure in a normal run. Each rule
//! has such a scenario in `crates/sim/src/scenarios/`.
//!
//! Rules are disabled at run time rather than by a build feature, so the simulator runs the same code that
//! ships.
//!
//! The rules use these terms (see `docs/internals/forgetting.md`):
//!
//! - A *rumor* is a write that is spread by gossip. A *session* is an anti-entropy exchange between two
//!   nodes.
//! - The *watermark* is the time up to which every member has every write. Tombstones at or below it are
//!   *collected* (removed from the Merkle tree), and later *purged* (removed from disk).
//! - The *expiry horizon* is the time up to which expired values are removed.
//! - A node's *summary vector* records, for each member, the time up to which the node has all of that
//!   member's data. Nodes *publish* it periodically, and the watermark is computed from these publications.
//! - A *context* is the set of writes that an entry or a client has seen. It includes all writes up to a time
//!   called its *floor*. Clients receive contexts as signed *context tokens*.
//! - An *incarnation* is one run of a node, identified by a *writer ID*. A *dot* is the ID of one write: its
//!   timestamp and the writer ID.
//! - A node is *behind* if it may lack data that other members assume it has.
//! - A restarted node is *unvalidated* until a session shows that its disk is not an old backup.
//! - A *reconfiguration* is a membership change.
//! - A node *claims* data if its summary vector covers that data. Its *own component* is the vector's time
//!   for the node itself.

use std::fmt;
use std::str::FromStr;

use model::TtlAdoption;
use thiserror::Error;

/// Defines the enum `Rule` from a list of names, hazard IDs and descriptions.
#[macro_export]
macro_rules! define_rules {
    ($($(#[$doc:meta])* $name:ident($id:ident) = $description:literal,)*) => {
        /// A safety rule. Each variant's documentation describes the hazard that the rule prevents.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Rule {
            $($(#[$doc])* $name,)*
        }

        impl Rule {
            /// All rules, in the order of their hazard IDs.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the ID of the rule's hazard, such as `H1`.
            pub fn id(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($id),)*
                }
            }

            /// Returns a one-line statement of the rule.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)*
                }
            }
        }
    };
}

define_rules! {
    /// If a delete created no dot, its tombstone would have the timestamp of the deleted value, which may
    /// already be below the watermark. The tombstone would be collected before a partitioned member sees it,
    /// and that member would resurrect the value.
    DeleteMakesDot(H1) = "a delete creates a dot, so its tombstone is kept until every member has seen it",
    /// A node can lose writes, for example when it is restored from a backup. If it kept its writer ID, its
    /// next write to a key would claim to have seen the lost writes and would silently replace them.
    NoDotReuse(H2) = "each incarnation has a new writer ID, and a node sends only data that is durable",
    /// If old writers were pruned from a context to keep it short, a replaced value would reappear as a
    /// sibling when a node that still has it returns.
    ExactContexts(H3) = "a context keeps the latest timestamp of every writer; only the watermark may compact it",
    /// A client that saw only one sibling could otherwise overwrite the other siblings without seeing them.
    ContextCoversOnlyReturnedSiblings(H4) = "a write with a context token replaces only the siblings that the read returned",
    /// Writes on both sides of a partition can together exceed the sibling limit. If merges enforced the
    /// limit, the replicas would never converge.
    MergeAcceptsAnySize(H5) = "limits apply to client writes, never to merges between members",
    /// Under continuous writes, the current Merkle roots of two nodes are never equal. Comparing them would
    /// keep sessions from completing and stall the watermark.
    SessionUsesSnapshotRoots(H6) = "a session compares the roots of the snapshots taken when it started",
    /// Two different digests can be equal after they are truncated for the diff. A retry with the same
    /// truncation would miss the difference again.
    RetryDiffAtFullWidth(H7) = "if a session's closing check fails, it diffs again using the tree and full-width digests",
    /// A rumor from a restored node can carry a deleted sibling whose tombstone has been collected.
    /// Accepting that sibling would resurrect it.
    RejectStaleRumorSiblings(H8) = "a rumor's sibling is rejected if it is at or below the watermark and not stored locally",
    /// A value delayed in a stalled session could otherwise arrive after its tombstone was purged, and would
    /// be resurrected.
    PurgeAfterGrace(H9) = "a collected tombstone stays on disk for the grace period and while an older session is open",
    /// A node could otherwise claim to have a delete and then lose it in a power failure. The other members
    /// would collect the tombstone while the value is still on that node's disk.
    PublishOnlyDurable(H10) = "summary vectors are merged and published only after the data they cover is durable",
    /// A node with a slow clock would otherwise write below the watermark, and the other members would
    /// discard its writes as already replaced.
    ClockStartsAboveWatermark(H11) = "a member's timestamps are above the time of its addition and above the watermark",
    /// Suppose that the membership's version were a counter, and two partitioned members each admitted a
    /// node. They would have the same version for different memberships, and would trust publications that
    /// omit a member.
    MembershipVersionIsHash(H12) = "a membership's version is a hash of its contents",
    /// A removed member may have accepted a delete that only some members have seen. The watermark could
    /// otherwise jump past that delete, and the remaining members would resurrect the value.
    ResyncAfterReconfiguration(H13) = "after a membership change, the watermark advances only once all members have synchronized again",
    /// A node that left immediately would take its unreplicated writes with it. It must first *hand over*
    /// those writes to another member.
    HandOverBeforeLeaving(H14) = "a node leaves only after completing a session that started after its last write",
    /// Two partitioned members could otherwise evict each other, and the merged membership would contain
    /// neither. A *promise* is a persisted vote for an eviction.
    EvictionNeedsMajority(H15) = "an eviction requires promises from a majority of the members",
    /// Two independently founded clusters would otherwise mix their data when they meet.
    RandomClusterId(H16) = "cluster IDs are random, and clusters with different IDs never merge",
    /// A node that lost a tombstone would otherwise still claim to have the delete. In a session, a member
    /// that still stores the value would copy this claim into its own summary vector, without receiving the
    /// tombstone. The other members would then collect the tombstone, and the value would be resurrected.
    DataLossResetsVector(H17) = "a node that has lost records resets its summary vector",
    /// Writes accepted by a node with a fast clock would otherwise never reach the other members.
    SkewNeverRejectsData(H19) = "a skewed timestamp does not advance other clocks, but its data is always accepted",
    /// One fast clock could otherwise remove unexpired values from the whole cluster.
    HorizonByMajority(H20) = "expired values are removed by a horizon that a majority has reached, not by a single clock",
    /// The *digest key* is the secret for hashing entries. Members with different digest keys would never
    /// have equal Merkle roots, even with identical data.
    DigestKeyFromCluster(H21) = "the founder generates the digest key, joining nodes receive it, and it never changes",
    /// A node that has just joined would otherwise report existing keys as missing.
    BehindNodeRejectsClients(H22) = "a node that is behind does not serve clients",
    /// When a wiped node rejoins with a new ID, its old ID would otherwise stay in the membership forever.
    JoinReplacesDownMember(H23) = "a node that joins under the name of a down member replaces that member",
    /// If a node lost a key's record and kept its writer ID, its next write to that key would claim to have
    /// seen the lost write.
    DataLossStartsIncarnation(H24) = "a node that detects a lost record starts a new incarnation",
    /// A node restored from a backup would otherwise claim to have all of its own writes. It would not notice
    /// that it is behind, and its next write to a key would replace a value that it has never seen.
    CapOwnComponentUntilValidated(H25) = "until a session validates its disk, a node claims no more than in the last publication on that disk",
    /// Suppose that only B and C have a write, and C is restored from a backup that lacks it. A then syncs
    /// with C, and does not get the write. A nevertheless records that it has all of C's data, while B still
    /// assumes that C has the write. Without this rule, all summary vectors would then look complete although
    /// A lacks the write.
    RestartIsReconfiguration(H26) = "every member that learns of a new incarnation treats it like a membership change",
    /// A joining node knows the watermark before it has the data. If a rumor brought a value below the
    /// watermark, the node would treat the value as already replaced, and would cause other members to drop
    /// it too.
    BehindNodeIgnoresRumors(H27) = "a node that is behind does not accept, send or forward rumors",
    /// If two nodes are behind and only one has a value, they cannot tell whether the other lost or replaced
    /// it. Such an entry is *undecidable*. If their session counted as catching up, they would serve clients
    /// again. A write could then replace a value that its coordinator has not seen.
    WithholdUndecidableEntries(H28) = "a session omits undecidable entries; a session that omits any does not count as catching up",
    /// If every member is behind, the members would otherwise wait forever for an up-to-date peer.
    MergeWhenAllBehind(H29) = "if every member is behind, sessions merge all entries as usual",
    /// A partitioned node that has lost a record would otherwise keep serving. Its next write to that key
    /// would use the watermark as its floor, and thereby claim to have seen the lost value.
    MarkBehindIfBelowWatermark(H30) = "a node is also behind if its own watermark covers data that it may lack",
    /// A delete can reach a node before the value that it deletes. Without a tombstone, the value would
    /// survive an acknowledged delete.
    ContextDeleteMakesDot(H31) = "a delete with a context token creates a dot even if the key has no local value",
    /// A partitioned member can admit a node and then be evicted. By the time the new node meets the other
    /// members, its writes may be below their watermark. The other members would mistake these writes for
    /// replaced ones.
    RemoveLateAdditions(H32) = "a node removes a newly discovered member that was added at or below the node's watermark",
    /// A partitioned member could otherwise admit enough new nodes to form a majority. The two sides of the
    /// partition could then evict each other.
    EvictionNeedsEstablishedMajority(H33) = "an eviction also requires a majority of the established members (those known to every member)",
    /// A single member that cannot reach a healthy peer could otherwise let another node take its place.
    ReplacementIsEviction(H34) = "replacing a member is an eviction and requires the same promises",
    /// When an expiring value replaces a permanent one, the entry would otherwise be removed on expiry, and a
    /// member that missed the write would resurrect the permanent value.
    EntryKeepsLatestExpiry(H35) = "an entry keeps the latest expiry of all values that it has ever had",
    /// A coordinator with a slow clock could otherwise acknowledge a value that has already expired on all
    /// other members.
    TtlCountsFromHorizon(H36) = "a TTL counts from the coordinator's clock or the expiry horizon, whichever is later",
    /// When one of two members is down, the other's fast clock could otherwise remove unexpired values.
    TwoMemberHorizon(H37) = "with two members, the horizon is the earlier of their times, and advances by elapsed time while one is down",
    /// Two leaving nodes could otherwise hand over to each other and both exit with unreplicated writes.
    NoHandOverToLeavingNode(H38) = "a leaving node does not hand over to another leaving node",
    /// A delayed rumor could otherwise reintroduce a collected tombstone, which would then be spread and
    /// collected repeatedly.
    RejectStaleRumorEntries(H39) = "a rumor's entry for an absent key is rejected if it is entirely at or below the watermark",
    /// An evicted node can keep accepting writes until it learns of the eviction. These writes may be below
    /// the floor of a context token from another member. A write with that token would then replace values
    /// that the client has never seen.
    ClientFloorIsBounded(H40) = "a context token's floor applies only to the same membership, and only up to the node's watermark",
    /// A client would otherwise be promised more durable copies than exist.
    AckWriteOnlyDurable(H41) = "a member acknowledges a quorum write only after it is durable",
    /// A quorum read could otherwise miss a value that one of the responding members has.
    MergeBeforeReadQuorum(H42) = "a member counts towards a read quorum only after its entry has been merged",
    /// A client could otherwise read a value on one node and then find it missing on another.
    ReadWaitsForContext(H43) = "a read with a context token waits until the node has every write that the token covers",
    /// If UDP is blocked but TCP works, the members would otherwise consider each other down and stop
    /// replicating.
    ConnectionImpliesAlive(H44) = "a member with a working connection counts as alive even if its heartbeats are lost",
    /// Suppose that a member admits a node and is then evicted. Without this rule, a second member could
    /// admit that node again with a later timestamp, and would wrongly assume that the node wrote nothing
    /// before that timestamp.
    NeverReadmitMember(H45) = "a join request from a node that is already in the cluster returns the membership and never adds the node again",
    /// A quorum write could otherwise count a copy on a node that is no longer a member.
    IgnoreAcksOfRemovedMembers(H46) = "a response does not count towards a quorum if its sender has since been removed",
    /// If a majority of the clocks briefly jumped ahead, the horizon would otherwise follow them and remove
    /// unexpired values.
    HorizonIgnoresClockJumps(H47) = "the horizon follows a clock that has jumped ahead only after the jump has persisted",
    /// After a fast clock is corrected, expiry and tombstone collection would otherwise stall until the
    /// clocks reach the old, incorrect time.
    AdvanceByElapsedTime(H48) = "a horizon or published time that is ahead of the clock advances by elapsed time",
    /// The membership eventually drops the records of removed members. After that, an unknown ID that was
    /// added before a cutoff time counts as removed. If the cutoff were the node's current time, a member
    /// that was added on the other side of a partition would count as removed.
    CollectRemovedMembers(H49) = "records of removed members are dropped only up to a cutoff before which every member knows all additions",
    /// A *hint* is an earlier state of an entry, which a member has kept for an absent peer. The value may since have been
    /// deleted, and its tombstone purged, so merging it would resurrect it.
    FilterHints(H50) = "hints pass the same filter as rumors",
    /// A node that is behind would take a hint's old sibling, which it merely lacks, for one that was replaced. It would
    /// store the hint's context without that sibling, and thereby delete the sibling everywhere.
    HandoffOnlyIfUpToDate(H51) = "hints are sent only if neither side is behind",
    /// Hints may be lost. If their delivery counted as being in sync, the receiver would claim deletes that it lacks, and
    /// would keep values whose tombstones the others then collect.
    HandoffProvesNothing(H52) = "a session that delivers hints never verifies that the sides are in sync",
    /// A client writes at one member and then deletes at another. The delete would otherwise miss the value, which would stay
    /// for good.
    WriteReadsFirst(H53) = "a write that needs other members merges their entries before it is applied",
    /// A busy or distant cluster would otherwise keep its writes on one disk, although all members are there.
    WaitWhileMajorityAnswers(H54) = "a write proceeds without a majority only if too many members are down, refuse it, or have been silent for a second",
    /// Two members that have both missed a delete are identical. Each would otherwise report that it is ready, and a load
    /// balancer would send it clients.
    CurrentNeedsMajority(H55) = "a member that has started or returned is current only once it has received all that a majority has had since",
    /// A member whose clock is two hours ahead would otherwise take live values for expired, erase them with its next write,
    /// and store a TTL of a minute as one of two hours.
    WrongClockServesNoClients(H56) = "a member whose clock is more than 5 s from those of a majority serves no clients",
    /// A client reads the value of a write whose acknowledgement is slow, and deletes it. A second application would bring the
    /// value back.
    ApplyWriteOnce(H57) = "a write whose replicas do not answer is sent again, but never applied again",
    /// The response to a read that is already in flight can predate a write that was confirmed before this one started.
    ShareOnlyUnsentReads(H58) = "a write shares only a read that has not been sent",
    /// A delete finds a tombstone that only its member has. If it sent nothing, the value would survive the loss of that disk.
    ReplicateUnchangedEntry(H59) = "a write that changes nothing still waits for copies of the entry that it has found",
    /// The lost disk may have had one of the two copies of a write. A read from the new member and from the one that has missed
    /// the write would be a majority without it.
    ReplacementRecoversLostWrites(H60) = "a member that replaces another counts for reads only after sessions with all other members",
    /// Each side of a partition would otherwise have a majority of the members that it reaches.
    MajorityCountsAllMembers(H61) = "a majority is one of all members, including those that are down",
    /// A restored or cloned member would otherwise continue a stale total, and replace its own later increments.
    ContributionPerIncarnation(T1) = "a counter's contribution belongs to one incarnation, not to a member",
    /// An import assigns new dots, so importing a counter at two members would otherwise count it twice.
    ContributionNamesWriter(T2) = "a contribution names its writer and day, and only its latest copy counts",
    /// A contribution would otherwise be compacted while its writer still adds to it.
    CompactOnlyBelowWatermark(T3) = "only the days that the watermark has passed are compacted",
    /// Two members that compact concurrently would otherwise count the same days twice.
    LatestCompactedTotalCounts(T4) = "only the latest compacted total counts, and no contribution of its days",
    /// A restored member would otherwise revive a deleted counter under a new dot.
    CompactAfterWatermarkPassesStart(T5) = "a member compacts only after the watermark has passed its start",
    /// A copy under a new dot would survive a concurrent delete.
    TtlUpdateKeepsDot(T6) = "a TTL update keeps the dots of the siblings",
    /// A TTL could otherwise never be shortened.
    LaterTtlUpdateWins(T7) = "the later TTL update wins, not the longer one",
    /// A rate limiter sets a TTL only after its first increment. A contribution that another member writes in
    /// between would otherwise never expire.
    ComponentWithoutTtlAdoptsTtl(T8) = "a component that never had a TTL expires with the components beside it",
    /// A rate limiter's new window would otherwise start with the previous total.
    IncrementSkipsExpired(T9) = "an increment never continues an expired contribution",
    /// Removing the last field of a hash would otherwise expose a concurrently written string.
    WriteRemovesOtherTypes(T10) = "a write to a counter, hash or set removes the siblings of other types",
    /// Setting one field would otherwise revive the fields that another member has removed.
    SiblingPerField(T11) = "each field or element is a sibling of its own",
    /// A stale copy with the old expiry would otherwise delete a value whose TTL was extended.
    MergeBeforeRemovingExpired(T12) = "a received entry is merged before its expired siblings are removed",
    /// A member that has missed an extension would otherwise delete the value everywhere.
    ExtendedSiblingsWaitForWatermark(T13) = "an entry that outlives an expired sibling loses it only once the watermark has passed its expiry",
    /// A member that has dropped the expired entry would otherwise reject the extended sibling as obsolete, and
    /// record it as deleted.
    LeaveUnknownExtendedToRepair(T14) = "a rumor with an unknown extended sibling at or below the watermark is left to repair",
    /// A context would otherwise claim a TTL update that its entry lacks.
    DeltaCarriesTtlUpdate(T15) = "a sibling is sent as a bare dot only if the receiver has its last TTL update",
    /// A field or contribution that is written concurrently with an extension would otherwise expire early.
    ComponentAdoptsLaterTtl(T16) = "a component with a TTL adopts a later TTL update of the components beside it",
    /// A concurrent increment would otherwise revive its writer's total for the whole day.
    ResetLeavesMarkers(T17) = "a reset of a counter leaves a marker for each contribution that may still grow",
    /// A member that has missed a renewal would otherwise erase a live hash everywhere by adding one field to it.
    KeepExpiredWithoutMajority(T18) = "a write to a counter, hash or set keeps the expired siblings unless it has read from a majority",
    /// A client that creates and deletes keys would otherwise fill the disk.
    QuotaLimitsGarbage(Q1) = "a write that adds data is refused if the prefix's tombstones and expired values could then exceed their limit",
    /// One client could otherwise fill the disk. Contexts and markers do not count as growth, because they would block an
    /// overwrite of equal size.
    QuotaLimitsGrowth(Q2) = "a write that enlarges a key's values is refused if it would exceed a quota",
    /// Concurrent overwrites become siblings. Replacing those with one value of their total size enlarges nothing, so each
    /// partition would multiply the usage.
    TwiceQuotaStopsValues(Q3) = "above twice a quota, every write of a value is refused",
    /// Nobody could otherwise make room under a prefix that is far above its quota.
    RemovalsIgnoreQuotas(Q4) = "quotas never refuse a delete of a stored key, a removal, a TTL update or a write to a reserved key",
    /// A tally changes only at the commit, so all writes of a batch or a pipeline would otherwise claim the same free space.
    QuotaCheckedPerOperation(Q5) = "each operation is checked under the write lock, against a usage that includes the earlier ones of its transaction",
    /// Two coordinators could otherwise both have their proposals chosen for the same value.
    KeepPromises(C1) = "a voter accepts no proposal below a ballot that it has promised",
    /// That proposal may have been chosen, and its client told so.
    BuildOnHighestOpenProposal(C2) = "a proposal includes the open proposal with the highest ballot in its quorum",
    /// A crash would otherwise take a chosen proposal from the majority that has accepted it.
    VoteOnlyWhenDurable(C3) = "a vote for a proposal counts only once its slot is durable",
    /// Promises are kept in memory, so a restart would otherwise release them.
    StartRenewsPromises(C4) = "after a start, a voter has promised every ballot up to its first timestamp",
    /// The first timestamp after a restart does not cover a ballot that the clock has ignored.
    DistantPromiseIsDurable(C5) = "the promise of a ballot far ahead of the clock is written into the slot",
    /// Reads would otherwise show a value that loses, and that value could erase the winner.
    StoreOnlyChosenProposals(C6) = "a proposal is stored only after a quorum has accepted it",
    /// The slot may hold a proposal that has lost against the one in the entry.
    IgnoreSettledProposals(C7) = "a proposal at or below the entry's mark, its floor or the watermark is ignored",
    /// The mark would otherwise vanish with the expired entry, and an older proposal would be open again.
    MarkNeverExpires(C8) = "an entry whose mark is a ballot is removed only by the watermark",
    /// A later plain write of the same run would otherwise cover the dot of an open proposal, and so erase it unseen.
    ProposalsHaveOwnWriter(C9) = "proposals use a second writer ID of the incarnation",
    /// One read could otherwise see a proposal that a later read misses, or miss one that is already chosen.
    CompleteOpenProposalFirst(C10) = "a read or a failed condition is answered only once the open proposals of its quorum are settled",
    /// Another coordinator may have completed the earlier attempt, so the request would take effect twice or fail against itself.
    RetryFindsOwnAttempt(C11) = "a retry that finds the dot of an earlier attempt returns that attempt's result",
    /// A floor covers the dot whether or not the attempt was chosen.
    ForgottenAttemptIsUnknown(C12) = "the outcome of an attempt that the watermark has passed is unknown",
    /// The watermark could otherwise pass a proposal that is chosen later, and the members would discard its value as replaced.
    PublicationWaitsForSlots(C13) = "a publication waits until the proposals that were open at its start are settled",
    /// A coordinator sends its proposal before its own slot is durable. After a crash, only the publications of its voters wait for
    /// that proposal, so no voter may accept it after its first publication that follows the restart.
    RefuseEarlierRunOfCoordinator(C14) = "a voter refuses a coordinator that it knows to have restarted since the request",
    /// That publication does not wait for the proposal, so the watermark could pass the ballot and settle it undecided.
    PublicationVoidsBallots(C15) = "a coordinator proposes no ballot below the start of its last publication",
    /// A proposal would otherwise bring back a value that a plain write has deleted while it was open.
    ProposalsPassRumorFilter(C16) = "a proposal passes the filter of rumors when it is used or stored",
    /// A member that replaces a wiped one could otherwise form a majority with a member that has missed a chosen proposal.
    QuorumIncludesEstablishedMembers(C17) = "a quorum includes a majority of the members as of the last time when all had synchronized",
    /// An open slot holds back its member's publications, and with them garbage collection in the whole cluster.
    SettleAbandonedSlots(C18) = "a member runs a round without a request for a slot that has been open for five seconds",
    /// A plain increment would otherwise replace the total of an open proposal with a lower one.
    DecidedIncrementsHaveOwnContribution(C19) = "decided increments contribute under the second writer ID",
    /// The read of a later plain write sees no slots, so it would miss the decided write.
    DecidedWriteWaitsForCopies(C20) = "a decided write is acknowledged only once its entry has the copies of a plain write",
    /// Repair returns its entries but not its slots, so it could form a majority with a member that has missed a chosen proposal.
    MemberThatLostDataAbstains(C21) = "until all members have synchronized, the vote of a member that has lost data counts only if all vote",
}

/// The set of enabled rules. By default all rules are enabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    disabled: u128,
}

impl Rules {
    /// Returns this set with `rule` disabled.
    #[must_use]
    pub fn without(self, rule: Rule) -> Self {
        Self { disabled: self.disabled | bit(rule) }
    }

    pub fn is_enabled(self, rule: Rule) -> bool {
        self.disabled & bit(rule) == 0
    }

    /// Returns which components adopt a TTL update that they have missed.
    pub fn ttl_adoption(self) -> TtlAdoption {
        let mut adoption = TtlAdoption::default();
        adoption.without_ttl = self.is_enabled(Rule::ComponentWithoutTtlAdoptsTtl);
        adoption.with_ttl = self.is_enabled(Rule::ComponentAdoptsLaterTtl);
        adoption
    }

    /// Returns the disabled rules.
    pub fn disabled(self) -> impl Iterator<Item = Rule> {
        Rule::ALL.iter().copied().filter(move |rule| !self.is_enabled(*rule))
    }
}

fn bit(rule: Rule) -> u128 {
    1 << rule as u32
}

/// The error returned when a string is not the ID of a rule.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("unknown rule {0:?}; the rules are {names}", names = rule_names())]
pub struct UnknownRuleError(pub String);

fn rule_names() -> String {
    Rule::ALL.iter().map(|rule| rule.id()).collect::<Vec<_>>().join(", ")
}

impl FromStr for Rule {
    type Err = UnknownRuleError;

    fn from_str(text: &str) -> Result<Self, UnknownRuleError> {
        let matching = Self::ALL.iter().find(|rule| rule.id().eq_ignore_ascii_case(text));
        matching.copied().ok_or_else(|| UnknownRuleError(text.to_owned()))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_enabled_until_disabled() {
        assert!(Rule::ALL.iter().all(|rule| Rules::default().is_enabled(*rule)));
        for rule in Rule::ALL {
            let rules = Rules::default().without(*rule);
            assert_eq!(rules.disabled().collect::<Vec<_>>(), [*rule]);
            assert_eq!(rule.id().parse(), Ok(*rule));
        }
        assert_eq!("h31".parse(), Ok(Rule::ContextDeleteMakesDot));
        assert!("H99".parse::<Rule>().unwrap_err().to_string().contains("H1, H2"));
    }
}

//! Tests that each scenario passes with all rules enabled, and fails an invariant check with its rule
//! disabled.

use sim::{Rule, Rules, scenarios};

fn assert_scenario_needs_rule(rule: Rule) {
    let scenario = scenarios::for_rule(rule).unwrap();
    // To try more seeds, run `SCENARIO_SEEDS=20 cargo test -p mangrove-sim --release --test all scenarios::`.
    #[expect(clippy::disallowed_methods, reason = "the variable selects how many seeds to test")]
    let seeds = std::env::var("SCENARIO_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let with_rule = scenario.run(seed, Rules::default(), false);
        assert_eq!(with_rule.violation, None, "{rule}, all rules enabled, seed {seed}");
        let without_rule = scenario.run(seed, Rules::default().without(rule), false);
        let violation =
            without_rule.violation.unwrap_or_else(|| panic!("no check failed without {rule}, seed {seed}"));
        assert_ne!(violation.check, "scenario", "{rule}, seed {seed}: {violation}");
        println!("{rule} disabled, seed {seed}: {violation}");
    }
}

macro_rules! scenario_tests {
    ($($name:ident: $rule:ident,)*) => {
        $(#[test]
        fn $name() {
            assert_scenario_needs_rule(Rule::$rule);
        })*

        #[test]
        fn every_rule_has_a_scenario_and_a_test() {
            let tested = [$(Rule::$rule,)*];
            assert_eq!(Rule::ALL, tested);
            assert_eq!(scenarios::all().iter().map(|scenario| scenario.rule).collect::<Vec<_>>(), tested);
        }
    };
}

scenario_tests! {
    h1_tombstone_stays_until_all_members_have_it: DeleteMakesDot,
    h2_restored_node_uses_new_writer_id: NoDotReuse,
    h3_context_is_pruned_only_by_watermark: ExactContexts,
    h4_token_covers_only_returned_siblings: ContextCoversOnlyReturnedSiblings,
    h5_merge_ignores_sibling_limit: MergeAcceptsAnySize,
    h6_sessions_complete_under_steady_writes: SessionUsesSnapshotRoots,
    h7_tree_diff_finds_what_sketch_misses: RetryDiffAtFullWidth,
    h8_rumor_from_restored_node_resurrects_nothing: RejectStaleRumorSiblings,
    h9_delayed_frame_resurrects_nothing: PurgeAfterGrace,
    h10_vector_covers_only_durable_data: PublishOnlyDurable,
    h11_new_member_with_slow_clock_writes_above_watermark: ClockStartsAboveWatermark,
    h12_concurrent_joins_give_different_membership_versions: MembershipVersionIsHash,
    h13_gc_waits_for_full_sync_after_membership_change: ResyncAfterReconfiguration,
    h14_node_hands_off_before_leaving: HandOverBeforeLeaving,
    h15_members_cannot_evict_each_other: EvictionNeedsMajority,
    h16_separately_founded_clusters_never_merge: RandomClusterId,
    h17_record_loss_resets_summary_vector: DataLossResetsVector,
    h19_writes_from_fast_clock_replicate: SkewNeverRejectsData,
    h20_single_fast_clock_expires_nothing: HorizonByMajority,
    h21_members_share_digest_key: DigestKeyFromCluster,
    h22_new_member_serves_only_after_catching_up: BehindNodeRejectsClients,
    h23_wiped_member_replaces_its_old_id: JoinReplacesDownMember,
    h24_record_loss_starts_new_incarnation: DataLossStartsIncarnation,
    h25_restored_node_is_behind_until_session_completes: CapOwnComponentUntilValidated,
    h26_new_incarnation_is_a_reconfiguration_for_all: RestartIsReconfiguration,
    h27_behind_node_ignores_rumors: BehindNodeIgnoresRumors,
    h28_session_between_behind_nodes_verifies_nothing: WithholdUndecidableEntries,
    h29_cluster_recovers_when_all_are_behind: MergeWhenAllBehind,
    h30_node_is_behind_after_record_loss: MarkBehindIfBelowWatermark,
    h31_delete_applies_before_value_arrives: ContextDeleteMakesDot,
    h32_member_added_below_watermark_is_removed: RemoveLateAdditions,
    h33_new_members_cannot_outvote_established_ones: EvictionNeedsEstablishedMajority,
    h34_replacing_member_needs_majority: ReplacementIsEviction,
    h35_replaced_value_stays_gone_after_successor_expires: EntryKeepsLatestExpiry,
    h36_slow_coordinator_writes_no_expired_value: TtlCountsFromHorizon,
    h37_one_of_two_clocks_is_not_a_majority: TwoMemberHorizon,
    h38_leaving_nodes_do_not_hand_off_to_each_other: NoHandOverToLeavingNode,
    h39_delayed_rumor_of_purged_tombstone_is_ignored: RejectStaleRumorEntries,
    h40_token_floor_from_other_membership_covers_nothing_unseen: ClientFloorIsBounded,
    h41_write_is_durable_on_reported_replicas: AckWriteOnlyDurable,
    h42_quorum_read_merges_all_responses: MergeBeforeReadQuorum,
    h43_read_with_token_is_monotonic: ReadWaitsForContext,
    h44_repair_works_without_heartbeats: ConnectionImpliesAlive,
    h45_existing_member_is_not_readmitted: NeverReadmitMember,
    h46_removed_member_does_not_count_for_quorum: IgnoreAcksOfRemovedMembers,
    h47_horizon_ignores_brief_clock_jump: HorizonIgnoresClockJumps,
    h48_horizon_ahead_of_clock_advances_by_elapsed_time: AdvanceByElapsedTime,
    h49_id_pruning_waits_until_all_know_additions: CollectRemovedMembers,
    h50_old_hint_resurrects_nothing: FilterHints,
    h51_behind_node_gets_no_hints: HandoffOnlyIfUpToDate,
    h52_incomplete_hints_verify_nothing: HandoffProvesNothing,
    h53_delete_removes_what_a_majority_has_confirmed: WriteReadsFirst,
    h54_slow_members_still_store_a_write: WaitWhileMajorityAnswers,
    h55_two_stale_members_do_not_vouch_for_each_other: CurrentNeedsMajority,
    h56_fast_clock_erases_nothing: WrongClockServesNoClients,
    h57_slow_acknowledgement_revives_no_value: ApplyWriteOnce,
    h58_write_does_not_use_an_earlier_read: ShareOnlyUnsentReads,
    h59_repeated_delete_survives_its_disk: ReplicateUnchangedEntry,
    h60_replacement_does_not_hide_a_confirmed_write: ReplacementRecoversLostWrites,
    h61_minority_reports_no_majority: MajorityCountsAllMembers,
    t1_restored_member_loses_no_increment: ContributionPerIncarnation,
    t2_counter_imported_twice_counts_once: ContributionNamesWriter,
    t3_compaction_hides_no_increment: CompactOnlyBelowWatermark,
    t4_concurrent_compactions_count_once: LatestCompactedTotalCounts,
    t5_restored_member_revives_no_counter: CompactAfterWatermarkPassesStart,
    t6_extension_does_not_undo_delete: TtlUpdateKeepsDot,
    t7_ttl_can_be_shortened: LaterTtlUpdateWins,
    t8_concurrent_increment_adopts_first_ttl: ComponentWithoutTtlAdoptsTtl,
    t9_new_window_starts_from_zero: IncrementSkipsExpired,
    t10_removing_last_field_exposes_nothing: WriteRemovesOtherTypes,
    t11_setting_a_field_revives_no_other: SiblingPerField,
    t12_stale_copy_does_not_delete_extended_value: MergeBeforeRemovingExpired,
    t13_member_that_missed_extension_deletes_nothing: ExtendedSiblingsWaitForWatermark,
    t14_rumor_of_dropped_value_is_left_to_repair: LeaveUnknownExtendedToRepair,
    t15_session_carries_ttl_update: DeltaCarriesTtlUpdate,
    t16_concurrent_field_adopts_extension: ComponentAdoptsLaterTtl,
    t17_reset_keeps_only_concurrent_increments: ResetLeavesMarkers,
    t18_write_after_missed_renewal_erases_nothing: KeepExpiredWithoutMajority,
    q1_tombstones_stop_at_their_limit: QuotaLimitsGarbage,
    q2_growth_stops_at_quota: QuotaLimitsGrowth,
    q3_partitions_do_not_multiply_usage: TwiceQuotaStopsValues,
    q4_deletes_pass_far_above_quota: RemovalsIgnoreQuotas,
    q5_batch_stops_at_quota: QuotaCheckedPerOperation,
    c1_voter_keeps_its_promise: KeepPromises,
    c2_rival_builds_on_chosen_proposal: BuildOnHighestOpenProposal,
    c3_crash_loses_no_counted_vote: VoteOnlyWhenDurable,
    c4_promise_survives_restart: StartRenewsPromises,
    c5_promise_to_fast_clock_survives_restart: DistantPromiseIsDurable,
    c6_losing_proposal_is_never_stored: StoreOnlyChosenProposals,
    c7_losing_proposal_is_not_revived: IgnoreSettledProposals,
    c8_mark_outlasts_expired_value: MarkNeverExpires,
    c9_plain_write_erases_no_open_proposal: ProposalsHaveOwnWriter,
    c10_read_completes_open_proposal: CompleteOpenProposalFirst,
    c11_retry_takes_effect_once: RetryFindsOwnAttempt,
    c12_floor_proves_no_attempt: ForgottenAttemptIsUnknown,
    c13_watermark_passes_no_open_proposal: PublicationWaitsForSlots,
    c14_proposal_of_crashed_coordinator_is_refused: RefuseEarlierRunOfCoordinator,
    c15_published_ballot_is_not_proposed: PublicationVoidsBallots,
    c16_late_vote_resurrects_nothing: ProposalsPassRumorFilter,
    c17_new_member_does_not_outvote_a_write: QuorumIncludesEstablishedMembers,
    c18_abandoned_slot_is_settled: SettleAbandonedSlots,
    c19_plain_increment_erases_no_decided_one: DecidedIncrementsHaveOwnContribution,
    c20_decided_write_is_on_a_majority: DecidedWriteWaitsForCopies,
    c21_damaged_member_does_not_outvote_a_write: MemberThatLostDataAbstains,
}

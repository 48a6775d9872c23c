//! The definitions of all metrics: name, type, labels and help text.
//!
//! `/metrics` and docs/reference/metrics.md are generated from this table, and the alerts and dashboards are checked
//! against it. The groups are in the order in which an operator would troubleshoot.
//!
//! The help texts use these terms:
//!
//! - A *session* is one anti-entropy exchange with a peer, which compares their data and repairs the
//!   differences.
//! - A *follower* is a read-only replica that is not a member. It replicates from an *upstream*, which is a
//!   member or a *relay* (a follower that accepts followers). The *fleet* is all followers of a cluster.
//! - The *scrub* is a background task that checks stored records for damage.
//! - The *sketch* is an invertible Bloom lookup table that sessions use to find the keys that differ.
//! - The *watermark* is the time up to which every member has every write, so older tombstones can be
//!   garbage-collected.
//! - A *resurrection* is the return of a value that was deleted or replaced long ago.
//! - The *quarantine* is a file of values that existed only on a removed node, or on a node that was restored
//!   from a backup. Operators can inspect these values, but clients cannot read them.

use service::{Metric, MetricKind};

/// A group of metrics that answer one troubleshooting question.
#[derive(Debug, Clone, Copy)]
pub struct MetricGroup {
    /// The question, used as a heading.
    pub title: &'static str,
    /// The metrics in the group.
    pub metrics: &'static [Metric],
}

macro_rules! table {
    ($($title:literal {
        $($const:ident $kind:ident $name:literal [$($label:literal),*] $help:literal;)*
    })*) => {
        $($(#[doc = $help] pub const $const: Metric = Metric {
            name: $name,
            kind: MetricKind::$kind,
            labels: &[$($label),*],
            help: $help,
        };)*)*

        /// All metrics of a node, grouped by the question that they answer.
        pub const METRICS: &[MetricGroup] =
            &[$(MetricGroup { title: $title, metrics: &[$($const,)*] },)*];
    };
}

table! {
    "Do the replicas agree?" {
        CONVERGED Gauge "mangrove_converged" []
            "1 if every reachable member recently reported the same root hash as this node. Root hashes \
             rarely match while clients write, so alert on mangrove_difference_age_seconds instead.";
        CONVERGED_TIME Gauge "mangrove_converged_timestamp_seconds" []
            "The latest Unix time up to which every member is known to have all writes. Absent if there is \
             no such time.";
        DIFFERENCE_AGE Gauge "mangrove_difference_age_seconds" []
            "An upper bound on how long this node has differed from a reachable member. It is the longest \
             time since the last verified sync with a member whose root hash differs or is stale, or 0 if \
             there is no such member.";
        MEMBER_IN_SYNC_AGE Gauge "mangrove_member_identical_age_seconds" ["member"]
            "Time since the start of the last session that verified the member in sync with this node. \
             Absent if there was none. In a cluster of more than 50 members, only up to 50 unhealthy members \
             are reported: those that are down, have a clock that is ahead, or have long been out of sync. \
             The same limit applies to mangrove_member_up and mangrove_member_clock_ahead_seconds.";
    }
    "Which nodes are available?" {
        SERVING Gauge "mangrove_serving" []
            "1 while the node serves reads and writes, and is not waiting to catch up after a start. Otherwise \
             /readyz gives the reason.";
        CATCHING_UP Gauge "mangrove_catching_up" []
            "1 while a member is fetching the writes that it missed, whether it is ready or not.";
        WARNING Gauge "mangrove_warning" ["type"]
            "1 for each warning, which is a condition that needs attention although the node is serving. \
             docs/reference/http-cluster.md#warnings lists the types.";
        BEHIND Gauge "mangrove_behind" []
            "1 while a member may lack data and waits for a repair session before it serves clients.";
        WRITES_STOPPED Gauge "mangrove_writes_stopped" []
            "1 if the store has stopped writing because the disk is full or failing.";
        MEMBERS Gauge "mangrove_members" ["state"]
            "Members that are alive, suspect, down or leaving, and nodes that were removed or have left.";
        MEMBER_UP Gauge "mangrove_member_up" ["member"] "1 while the member is reachable from this node.";
        LINK_BROKEN Gauge "mangrove_link_broken" ["member"]
            "1 for each live member that this node's frames do not reach, and absent for the others. At most 50 are \
             reported.";
        CLOCK_AHEAD Gauge "mangrove_member_clock_ahead_seconds" ["member"]
            "How far the member's timestamps were ahead of this node's clock when skew was last detected. \
             Skew of up to 5 s is reported as 0.";
        BUILD_INFO Gauge "mangrove_build_info" ["version"]
            "Always 1, labeled with the version of the binary.";
    }
    "Are requests slow or rejected?" {
        REQUESTS Counter "mangrove_http_requests_total" ["call", "status"]
            "Requests by kind (the call label) and status class. The status 'gone' means that the client \
             disconnected before the response.";
        REQUEST_DURATION Histogram "mangrove_http_request_duration_seconds" ["call"]
            "Time from the start of a request until its response started or its client disconnected.";
        PROBLEMS Counter "mangrove_http_problems_total" ["type"]
            "Rejected or failed requests, by error type (the last segment of the problem type URI).";
        REQUESTS_IN_FLIGHT Gauge "mangrove_http_requests_under_way" []
            "Requests in flight, excluding watches and long polls.";
        REQUESTS_MAX Gauge "mangrove_http_requests_max" []
            "The limit on concurrent requests. Further requests get a 503.";
        REDIS_CONNECTIONS Gauge "mangrove_redis_connections" [] "Open connections to the Redis port.";
        REDIS_COMMANDS Counter "mangrove_redis_commands_total" ["command"]
            "Commands received on the Redis port. A command is absent until its first use.";
        REDIS_ERRORS Counter "mangrove_redis_errors_total" ["prefix"]
            "Error replies on the Redis port, by their first word.";
        REDIS_SERVER_ERRORS Counter "mangrove_redis_server_errors_total" []
            "Redis commands that failed because of the node, and not because of their client. A failed PING does not count.";
        REDIS_PIPELINE_DURATION Histogram "mangrove_redis_pipeline_duration_seconds" []
            "Time to run the Redis commands that arrived together, including the wait for the disk.";
        CATALOGUE_STALE Gauge "mangrove_catalogue_stale" []
            "1 while the values under catalogue_prefix do not expire, because this node may have missed their renewals.";
        WATCHES Gauge "mangrove_watches" [] "Open watches and long polls.";
        WATCHES_MAX Gauge "mangrove_watches_max" [] "The limit on open watches and long polls.";
        SHARE_REFUSALS Counter "mangrove_share_refusals_total" ["token", "resource"]
            "The requests, watches, streams, exports and connections that were refused because an access token had \
             reached its share of them, or of the memory. Only the 100 series with the latest refusals exist.";
        WATCH_QUEUED_BYTES Gauge "mangrove_watch_waiting_bytes" []
            "Bytes of events that are queued for watch clients.";
    }
    "Is the disk healthy?" {
        DISK_FREE Gauge "mangrove_disk_free_bytes" []
            "Space available to the node on the disk of its data directory.";
        DISK_NEARLY_FULL Gauge "mangrove_disk_nearly_full" []
            "1 while free space is below the disk_kept_free setting plus the storage engine's headroom. \
             Clients can then delete keys, but not store values.";
        DISK_SIZE Gauge "mangrove_disk_size_bytes" [] "Total size of the disk of the data directory.";
        DATA_BYTES Gauge "mangrove_data_bytes" ["part"]
            "Disk usage of the data directory, by part: the engine's directory, and data that was moved \
             aside (damaged directories and records, and the quarantine).";
        HINT_BYTES Gauge "mangrove_hint_bytes" []
            "The size of a member's hints, which are the changes that it keeps for members that are away.";
        FLUSH_DURATION Histogram "mangrove_flush_duration_seconds" []
            "Time taken to make writes durable. One flush commits all waiting writes.";
        FLUSH_AGE Gauge "mangrove_flush_age_seconds" []
            "How long the current flush has been running; 0 if none is.";
        DISK_HUNG Gauge "mangrove_disk_hung" []
            "1 while a disk operation has been blocked for at least 10 s. Until the operation returns, the \
             node rejects writes and reports that it is not ready.";
        OLDEST_UNVERIFIED_AGE Gauge "mangrove_oldest_unverified_age_seconds" []
            "The longest time that an entry may have gone without being verified by the scrub; absent if \
             unknown.";
        SCRUB_ENTRIES Counter "mangrove_scrub_entries_total" [] "Entries verified by the scrub.";
        SCRUB_BYTES Counter "mangrove_scrub_bytes_total" [] "Bytes read by the scrub.";
        SCRUB_PASSES Counter "mangrove_scrub_passes_total" [] "Completed passes of the scrub.";
        RECORDS_DAMAGED Counter "mangrove_records_damaged_total" [] "Damaged records removed from the store.";
        RECORDS_RECOVERED Counter "mangrove_records_held_again_total" []
            "Damaged records whose keys were recovered from other members.";
        RECORDS_UNRECOVERABLE Counter "mangrove_records_held_by_none_total" []
            "Damaged records whose keys no other member had.";
        DAMAGE_UNRECOVERED Gauge "mangrove_damage_unhealed" []
            "1 while damaged records are awaiting recovery.";
    }
    "Is repair making progress?" {
        REPAIR_RUNNING Gauge "mangrove_repair_running" [] "Repair sessions in progress.";
        REPAIR_STALLED Gauge "mangrove_repair_stalled_seconds" ["last_error"]
            "How long this node has been unable to complete repairs with a majority of the members; 0 while \
             repairs are completing. The label is the reason why the last session failed, or 'none'.";
        REPAIR_TIME_REMAINING Gauge "mangrove_repair_remaining_seconds" []
            "Estimated time until the longest running session finishes. Absent if unknown.";
        REPAIR_RATE Gauge "mangrove_repair_rate_bytes_per_second" []
            "Recent repair traffic in bytes per second, over all sessions and both directions.";
        REPAIR_RATE_LIMIT Gauge "mangrove_repair_limit_bytes_per_second" []
            "The current rate limit for repair. Absent while repair is not throttled.";
        REPAIR_THROTTLE Gauge "mangrove_repair_brake" ["brake"]
            "1 for the current reason why repair is throttled: none, cap (the configured limit), foreground \
             (client latency is higher than usual), recovering (latency is normal again and the rate is \
             rising), or floor (repair is at its minimum rate).";
        REPAIR_SESSIONS Counter "mangrove_repair_sessions_total" ["outcome"]
            "Finished sessions by outcome: identical (the nodes are in sync), more (another session will \
             continue), busy (the peer had no capacity), aborted (by the peer), or failed.";
        REPAIR_EQUAL_ROOT_SESSIONS Counter "mangrove_repair_checks_total" []
            "Sessions that found equal root hashes and had nothing to repair.";
        REPAIR_FAILURES Counter "mangrove_repair_failures_total" ["reason"]
            "Sessions that were aborted or failed, by reason.";
        REPAIR_DIFFERING_KEYS Counter "mangrove_repair_keys_total" []
            "Differing keys found by finished sessions.";
        REPAIR_ENTRIES_SENT Counter "mangrove_repair_entries_sent_total" []
            "Entries sent by finished sessions.";
        REPAIR_ENTRIES_RECEIVED Counter "mangrove_repair_entries_received_total" []
            "Entries received by finished sessions.";
        REPAIR_BYTES_SENT Counter "mangrove_repair_sent_bytes_total" []
            "Bytes sent by finished sessions, including framing.";
        REPAIR_BYTES_RECEIVED Counter "mangrove_repair_received_bytes_total" []
            "Bytes received by finished sessions, including framing.";
    }
    "How much is stored, and what delays garbage collection?" {
        KEYS Gauge "mangrove_keys" [] "Keys with at least one value, without internal keys such as access tokens.";
        CONFLICTED_KEYS Gauge "mangrove_conflicted_keys" []
            "Keys with more than one value. An expired value counts until it is removed.";
        TOMBSTONES Gauge "mangrove_tombstones" [] "Tombstones in the Merkle tree.";
        TREE_BYTES Gauge "mangrove_tree_bytes" [] "Memory used by the Merkle tree and the sketch.";
        GC_ENABLED Gauge "mangrove_forgets_deletes" []
            "1 if the node garbage-collects tombstones. If any member has this disabled, the watermark of \
             every node stops at the time at which that member last started.";
        WATERMARK_LAG Gauge "mangrove_watermark_lag_seconds" []
            "The age of the watermark, the time up to which every member has every write. Older \
             tombstones are garbage-collected. An age of up to five minutes is normal in an idle cluster. \
             Absent if there is no watermark yet, or if garbage collection is disabled.";
        WATERMARK_BLOCKER_REPORT_AGE Gauge "mangrove_watermark_waits_seconds" ["member"]
            "The age of the latest report from the member that holds the watermark back, or the uptime of \
             this process if there is no report.";
        TOMBSTONES_WAITING Gauge "mangrove_tombstones_waiting" ["for"]
            "Tombstones awaiting removal. They first wait for the watermark to pass them, and then for the \
             grace period to end.";
        TOMBSTONE_WAITING_BYTES Gauge "mangrove_tombstone_waiting_bytes" ["for"]
            "Bytes of the keys and records of tombstones awaiting removal.";
        RESURRECTIONS_BLOCKED Counter "mangrove_resurrections_blocked_total" []
            "Values from other members that were rejected because they had been replaced or deleted long \
             ago.";
        QUARANTINED Counter "mangrove_quarantined_total" [] "Values written to the quarantine file.";
        QUARANTINE_BYTES Gauge "mangrove_quarantine_bytes" [] "Bytes of the values in the quarantine file.";
        QUOTA_LIMIT Gauge "mangrove_quota_limit_bytes" ["prefix"]
            "The quota of a prefix, which is percent-encoded. The metrics of quotas cover the 100 fullest, and are \
             absent on followers.";
        QUOTA_USAGE Gauge "mangrove_quota_usage_bytes" ["prefix"]
            "Bytes of the live keys and records under a prefix that has a quota, including siblings. It is too low while \
             the member counts the prefix after a start.";
        QUOTA_GARBAGE Gauge "mangrove_quota_garbage_bytes" ["prefix"]
            "Bytes of the deleted and expired keys under a prefix that has a quota.";
        QUOTA_GARBAGE_LIMIT Gauge "mangrove_quota_garbage_limit_bytes" ["prefix"]
            "The limit on those bytes.";
        QUOTA_REFUSED_WRITES Counter "mangrove_quota_refused_writes_total" ["prefix"]
            "Writes that this member has refused because of the quota of a prefix.";
    }
    "What is the traffic between members?" {
        PEER_BYTES_SENT Counter "mangrove_peer_sent_bytes_total" []
            "Bytes of frames written to other members.";
        PEER_BYTES_RECEIVED Counter "mangrove_peer_received_bytes_total" []
            "Bytes of frames received from other members.";
        PEER_FRAMES_SENT Counter "mangrove_peer_sent_frames_total" [] "Frames written to other members.";
        DEGRADED_WRITES Counter "mangrove_degraded_writes_total" []
            "Requests whose writes proceeded without reading from a majority, or without being stored by one.";
        OPEN_PROPOSAL_AGE Gauge "mangrove_open_proposal_age_seconds" []
            "How long the oldest conditional write that this member has voted for has been undecided, or 0 below five seconds. It stops garbage collection.";
        PROTOCOL_EVENTS Counter "mangrove_protocol_events_total" []
            "Frames, timers and requests that a member's protocol thread has handled.";
        COMPRESSION_SAVED_BYTES Counter "mangrove_compression_saved_bytes_total" []
            "Bytes that compression has saved in the data received from other members, or from a follower's \
             upstreams.";
        PEER_DIAL_FAILURES Counter "mangrove_peer_dial_failures_total" []
            "Attempts to connect to a member that failed.";
        PEER_FRAMES_DROPPED Counter "mangrove_peer_frames_dropped_total" ["reason"]
            "Frames that were never sent, because the peer's queue was full or the connection closed or \
             could not be established.";
        PEER_REFUSED Counter "mangrove_peer_refused_total" ["reason"]
            "Traffic rejected on the gossip port, by reason.";
        HEARTBEATS_SENT Counter "mangrove_heartbeats_sent_total" [] "Heartbeat datagrams sent.";
        HEARTBEATS_RECEIVED Counter "mangrove_heartbeats_received_total" [] "Heartbeat datagrams received.";
        HEARTBEATS_DROPPED Counter "mangrove_heartbeats_dropped_total" []
            "Heartbeat datagrams that could not be sent.";
    }
    "Are the followers up to date?" {
        FLEET_FOLLOWERS Gauge "mangrove_fleet_followers" []
            "Connected followers of the cluster, including relays. Only members report the mangrove_fleet \
             metrics. Each member reports all followers, so aggregate with max.";
        FLEET_MISSING Gauge "mangrove_fleet_followers_missing" []
            "Followers that have vanished without a clean stop. mangrove followers list names them. A member \
             that is cut off counts too many, so aggregate this metric and the next with min.";
        FLEET_DISCONNECTED Gauge "mangrove_fleet_followers_disconnected" []
            "Followers that report that they receive no updates, or that were lost only moments ago.";
        FLEET_WITH_WARNINGS Gauge "mangrove_fleet_followers_with_warnings" []
            "Connected followers that report a warning, are not ready, or share their name.";
        FLEET_RELAYS Gauge "mangrove_fleet_relays" [] "Connected followers that accept other followers.";
        FLEET_DEPTH_MAX Gauge "mangrove_fleet_depth_max" []
            "The greatest number of hops between a member and a follower.";
        FLEET_FRESHER_THAN Gauge "mangrove_fleet_followers_fresher_than" ["seconds"]
            "Connected followers whose staleness is at most this many seconds. The series +Inf counts all of \
             them, including those whose staleness is unknown.";
        FLEET_BY_VERSION Gauge "mangrove_fleet_followers_by_version" ["version"]
            "Connected followers that run each of the eight most common versions.";
        FLEET_STALENESS_MAX Gauge "mangrove_fleet_staleness_max_seconds" []
            "The staleness of the stalest connected follower. Absent if there is no follower, or if that \
             follower has not synced since it started.";
        FOLLOWER_SLOTS Gauge "mangrove_follower_slots" []
            "The number of followers that may replicate directly from this node (followers_max) while all members run.";
        FOLLOWER_SLOTS_USED Gauge "mangrove_follower_slots_used" []
            "Followers that replicate directly from this node.";
        FOLLOWER_BYTES_SENT Counter "mangrove_follower_sent_bytes_total" [] "Bytes sent to followers.";
        FOLLOWER_ENTRIES_SENT Counter "mangrove_follower_sent_entries_total" [] "Entries sent to followers.";
        FOLLOWER_WALKED_KEYS Counter "mangrove_follower_walked_keys_total" []
            "Keys that this node has read to count or compare the prefixes of scoped followers.";
        FOLLOWER_REDIRECTS Counter "mangrove_follower_redirects_total" []
            "Followers that this node sent to a relay.";
        FOLLOWER_REFUSALS Counter "mangrove_follower_refusals_total" ["reason"]
            "Followers that this node rejected or disconnected, by reason: not-ready, full, token, cluster, \
             generation, watermark, cycle, not-better, too-slow, protocol or scope.";
    }
    "Is this follower replicating?" {
        IS_FOLLOWER Gauge "mangrove_is_follower" []
            "1 on a follower, and 0 on a member. Only followers report the other metrics of this group. They \
             omit the metrics of convergence, membership, repair, damaged records and garbage collection.";
        UPSTREAM_CONNECTED Gauge "mangrove_upstream_connected" []
            "1 while the follower has a working upstream, which is the member or relay that it replicates \
             from.";
        UPSTREAM_DEPTH Gauge "mangrove_upstream_depth" []
            "The number of hops between a member and this follower. Absent while it has no upstream.";
        STALENESS Gauge "mangrove_staleness_seconds" []
            "The follower has every write that a majority of the members had this long ago. Absent until it \
             has synced since it started.";
        UPSTREAM_BLOCKED Gauge "mangrove_upstream_blocked" ["reason"]
            "1 for each reason of a recent failure, once the follower has found no acceptable upstream for a \
             minute. The reasons are those of mangrove_follower_refusals_total, and unreachable, \
             unsupported, disabled and disk.";
        FOLLOWER_WARNING Gauge "mangrove_follower_warning" ["type", "cause"]
            "1 for each current warning of this follower, with the type of mangrove_warning. The causes are \
             the reasons of mangrove_upstream_blocked, and store-stopped, disk-full, damage, extra-values, \
             searching, relay, member, ahead, behind and certificate.";
        UPSTREAM_BYTES_RECEIVED Counter "mangrove_upstream_received_bytes_total" []
            "Bytes received from upstreams.";
        UPSTREAM_ENTRIES_RECEIVED Counter "mangrove_upstream_received_entries_total" []
            "Entries received from upstreams.";
        UPSTREAM_CONNECTIONS Counter "mangrove_upstream_connections_total" []
            "Connections that an upstream has accepted from this follower.";
    }
    "Are the bundles installed?" {
        BUNDLE_AGENTS Gauge "mangrove_bundle_agents" ["bundle", "state"]
            "Agents that report to this member, for its 100 largest bundles. The states are failed, \
             unhealthy, blocked, silent, installing, waiting, healthy and stopped. Aggregate with sum. An \
             agent that has moved to another member counts here too, and as silent after 11 minutes.";
    }
    "Can changes be undone?" {
        HISTORY_BYTES Gauge "mangrove_history_bytes" ["log"]
            "The size of a member's history files. The log is writes, for the keys under history_prefix, \
             deletes, for the values that range deletes have saved, or removals, for the deletes that an undo respects.";
        HISTORY_RECORDS Counter "mangrove_history_records_total" ["log"]
            "Records written to the history. A write has one, and each page of a range delete two.";
        HISTORY_LOST Counter "mangrove_history_lost_records_total" ["log"]
            "Records dropped because the disk was full, failing or too slow.";
        HISTORY_FAILING Gauge "mangrove_history_failing" ["log"]
            "1 if the latest write to the history has failed or hangs. Writes and deletes continue.";
    }
    "Is the process healthy?" {
        CPU_SECONDS Counter "process_cpu_seconds_total" [] "CPU time used by the process.";
        RESIDENT_MEMORY Gauge "process_resident_memory_bytes" [] "Resident memory of the process.";
        VIRTUAL_MEMORY Gauge "process_virtual_memory_bytes" [] "Virtual memory of the process.";
        START_TIME Gauge "process_start_time_seconds" [] "Start time of the process, in Unix seconds.";
        OPEN_FDS Gauge "process_open_fds" [] "Open file descriptors, including connections.";
        OPEN_FDS_MAX Gauge "process_max_fds" [] "The limit on open file descriptors.";
        CERTIFICATE_EXPIRY Gauge "mangrove_certificate_expiry_timestamp_seconds" ["shown_to"]
            "The Unix time at which the certificate presented to clients or to other members expires. \
             Absent for certificates derived from the cluster secret, which do not expire.";
        TOKEN_EXPIRY Gauge "mangrove_token_expiry_timestamp_seconds" ["token"]
            "The Unix time at which an access token expires, for the 100 that expire first. After a rotation, only \
             the new token counts. Absent on followers.";
        LOG_DROPPED Counter "mangrove_log_lines_dropped_total" []
            "Log lines dropped because the reader of the log was too slow.";
        SPANS Counter "mangrove_spans_total" ["outcome"]
            "Tracing spans, by outcome: sent to the collector, or lost because the collector did not accept \
             them or the queue was full.";
    }
}

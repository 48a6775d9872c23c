//! Every metric that a node serves: its name, what it is, its labels and its help. `/metrics` and docs/metrics.md are made
//! from this table, and alerts and dashboards are held to it.
//!
//! It stands in the order in which one asks when something is wrong.

/// What a metric is to Prometheus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// What is so at the moment.
    Gauge,
    /// A total since the process, or its current run as a member, started.
    Counter,
    /// How many took how long: `_bucket`, `_sum` and `_count`.
    Histogram,
}

impl MetricKind {
    /// As the text format names it.
    pub fn name(self) -> &'static str {
        match self {
            MetricKind::Gauge => "gauge",
            MetricKind::Counter => "counter",
            MetricKind::Histogram => "histogram",
        }
    }
}

/// One metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// Its whole name, with its unit.
    pub name: &'static str,
    /// What it is.
    pub kind: MetricKind,
    /// The names of its labels; `le` of a histogram aside.
    pub labels: &'static [&'static str],
    /// What it says, in one sentence or two.
    pub help: &'static str,
}

/// Metrics that answer one question.
#[derive(Debug, Clone, Copy)]
pub struct MetricGroup {
    /// The question.
    pub title: &'static str,
    /// The metrics.
    pub metrics: &'static [Metric],
}

macro_rules! table {
    ($($title:literal { $($const:ident $kind:ident $name:literal [$($label:literal),*] $help:literal;)* })*) => {
        $($(#[doc = $help] pub const $const: Metric = Metric {
            name: $name,
            kind: MetricKind::$kind,
            labels: &[$($label),*],
            help: $help,
        };)*)*

        /// Every metric of a node, by the question that it answers.
        pub const METRICS: &[MetricGroup] =
            &[$(MetricGroup { title: $title, metrics: &[$($const,)*] },)*];
    };
}

table! {
    "Do the replicas agree?" {
        CONVERGED Gauge "mangrove_converged" []
            "1 while every member that answers recently reported the same root as this node. This is rare under writes: use the age of the difference instead.";
        CONVERGED_TIME Gauge "mangrove_converged_timestamp_seconds" []
            "The latest time, since 1970, up to which every member is known to hold all writes; absent if there is none.";
        DIFFERENCE_AGE Gauge "mangrove_difference_age_seconds" []
            "For how long, at most, this node has differed from a member that answers: the age of the last proof that the two hold the same, the oldest of those whose roots differ or were not heard lately; 0 where there are none.";
        MEMBER_IN_SYNC_AGE Gauge "mangrove_member_identical_age_seconds" ["member"]
            "How long ago the session began that last proved the two identical; absent if none did. With more than 50 members, this metric, mangrove_member_up and mangrove_member_clock_ahead_seconds cover at most 50: those that are down, ahead or have not agreed for long.";
    }
    "Who answers?" {
        SERVING Gauge "mangrove_serving" [] "1 while the node serves reads and writes; /readyz says why not.";
        WARNING Gauge "mangrove_warning" ["type"]
            "1 for what somebody should look into although the node serves: isolated (it has met no other member for a while), no-datagrams (heartbeats come by connections alone), store-moved-aside (a store that could not be opened still lies there), repair-stalled (no repair with a majority has completed for a while), foreign-seed (a seed belongs to another cluster). /readyz and mangrove status say more.";
        BEHIND Gauge "mangrove_behind" [] "1 while the node waits for a session before it answers clients.";
        WRITES_STOPPED Gauge "mangrove_writes_stopped" []
            "1 once the store has stopped writing, for a disk that is full or fails.";
        MEMBERS Gauge "mangrove_members" ["state"]
            "Members that are alive, suspect, down or leaving, and nodes that were removed or have left.";
        MEMBER_UP Gauge "mangrove_member_up" ["member"] "1 while another member answers this node.";
        CLOCK_AHEAD Gauge "mangrove_member_clock_ahead_seconds" ["member"]
            "How far its timestamps lay ahead of this node's clock when that was last noticed; 0 up to 5 s.";
        BUILD_INFO Gauge "mangrove_build_info" ["version"] "1, with the program's version.";
    }
    "Are requests slow, or refused?" {
        REQUESTS Counter "mangrove_http_requests_total" ["call", "status"]
            "Requests by what they asked for and the class of their status; gone: the client went away before it had an answer.";
        REQUEST_DURATION Histogram "mangrove_http_request_duration_seconds" ["call"]
            "How long requests took until their answer began, or their client went away.";
        PROBLEMS Counter "mangrove_http_problems_total" ["type"]
            "Requests that were refused or failed, by the last part of the problem's type.";
        REQUESTS_IN_FLIGHT Gauge "mangrove_http_requests_under_way" []
            "Requests being answered now, without watches and waiting reads.";
        REQUESTS_MAX Gauge "mangrove_http_requests_max" [] "The most requests that are answered at once; further ones get 503.";
        WATCHES Gauge "mangrove_watches" [] "Watches and waiting reads that are open.";
        WATCHES_MAX Gauge "mangrove_watches_max" [] "The most watches and waiting reads that may be open.";
        WATCH_QUEUED_BYTES Gauge "mangrove_watch_waiting_bytes" [] "Bytes of events that watches have not read yet.";
    }
    "Is the disk all right?" {
        DISK_FREE Gauge "mangrove_disk_free_bytes" [] "Space that is left to the node on the disk of its data directory.";
        DISK_NEARLY_FULL Gauge "mangrove_disk_nearly_full" []
            "1 while free space is below disk_kept_free plus the engine's headroom: clients can delete, but not write.";
        DISK_SIZE Gauge "mangrove_disk_size_bytes" [] "How large that disk is.";
        DATA_BYTES Gauge "mangrove_data_bytes" ["part"]
            "What the data directory takes: the engine's folder, and what was put aside (damaged folders and records, quarantine).";
        FLUSH_DURATION Histogram "mangrove_flush_duration_seconds" []
            "How long it took to make writes durable. One flush serves all writes that wait.";
        FLUSH_AGE Gauge "mangrove_flush_age_seconds" [] "How long the current flush has been running; 0 if none is.";
        DISK_HUNG Gauge "mangrove_disk_hung" []
            "1 while a disk operation has not returned for 10 s. The node refuses writes and is not ready until it returns.";
        UNVERIFIED_AGE Gauge "mangrove_oldest_unverified_age_seconds" []
            "The longest time that an entry may have gone without being verified by the scrub; absent if unknown.";
        SCRUB_ENTRIES Counter "mangrove_scrub_entries_total" [] "Entries verified by the scrub.";
        SCRUB_BYTES Counter "mangrove_scrub_bytes_total" [] "Bytes read by the scrub.";
        SCRUB_PASSES Counter "mangrove_scrub_passes_total" [] "Completed passes of the scrub.";
        RECORDS_DAMAGED Counter "mangrove_records_damaged_total" [] "Damaged records taken out of the store.";
        RECORDS_RECOVERED Counter "mangrove_records_held_again_total" []
            "Of these, those whose keys hold something again, from other members.";
        RECORDS_UNRECOVERABLE Counter "mangrove_records_held_by_none_total" []
            "Of these, those under whose keys no other member held anything.";
        DAMAGE_UNRECOVERED Gauge "mangrove_damage_unhealed" [] "1 while records were lost and are not healed yet.";
    }
    "What does repair do?" {
        REPAIR_RUNNING Gauge "mangrove_repair_running" [] "Sessions that are open now.";
        REPAIR_STALLED Gauge "mangrove_repair_stalled_seconds" ["last_error"]
            "For how long no repair with a majority has completed, with the reason why the last session failed, or none. 0 while repairs complete.";
        REPAIR_REMAINING Gauge "mangrove_repair_remaining_seconds" []
            "How long the longest of them will still take; absent where that is not known.";
        REPAIR_RATE Gauge "mangrove_repair_rate_bytes_per_second" []
            "Bytes a second of repair lately, all sessions together, both directions.";
        REPAIR_LIMIT Gauge "mangrove_repair_limit_bytes_per_second" []
            "What repair is held to now; absent while it may go as fast as it can.";
        REPAIR_THROTTLE Gauge "mangrove_repair_brake" ["brake"]
            "1 for what holds repair back now: none, the cap of the settings, the foreground (clients wait longer than usual), recovering from that, or the floor below which it never goes.";
        REPAIR_SESSIONS Counter "mangrove_repair_sessions_total" ["outcome"]
            "Sessions that have ended: identical, more (the next goes on), busy (the peer had no time), aborted by the peer, or failed.";
        REPAIR_CHECKS Counter "mangrove_repair_checks_total" [] "Of the identical ones, those that found equal roots at once.";
        REPAIR_FAILURES Counter "mangrove_repair_failures_total" ["reason"] "Sessions that were aborted or failed, by reason.";
        REPAIR_KEYS Counter "mangrove_repair_keys_total" [] "Keys that ended sessions named as differing.";
        REPAIR_SENT Counter "mangrove_repair_entries_sent_total" [] "Entries that they sent.";
        REPAIR_RECEIVED Counter "mangrove_repair_entries_received_total" [] "Entries that they received.";
        REPAIR_BYTES_SENT Counter "mangrove_repair_sent_bytes_total" [] "Bytes of whole frames that they sent.";
        REPAIR_BYTES_RECEIVED Counter "mangrove_repair_received_bytes_total" []
            "Bytes of whole frames that they received.";
    }
    "What does it hold, and for whom do deletes wait?" {
        KEYS Gauge "mangrove_keys" [] "Keys with one value or more.";
        TOMBSTONES Gauge "mangrove_tombstones" [] "Tombstones in the tree.";
        TREE_BYTES Gauge "mangrove_tree_bytes" [] "Memory that the tree and the sketch take.";
        GC_ENABLED Gauge "mangrove_forgets_deletes" []
            "1 if the node forgets deletes. While one member does not, no watermark passes the time when that member last started.";
        WATERMARK_LAG Gauge "mangrove_watermark_lag_seconds" []
            "The age of the watermark: deletes older than that are forgotten. It reaches five minutes in an idle cluster. Absent before there is one, and where the node does not forget deletes.";
        WATERMARK_WAIT Gauge "mangrove_watermark_waits_seconds" ["member"]
            "The member that holds the watermark back, and the age of what is known of it; the uptime of this process if nothing is known.";
        TOMBSTONES_WAITING Gauge "mangrove_tombstones_waiting" ["for"]
            "Tombstones that wait: for the watermark to pass them, then for the grace to end.";
        TOMBSTONE_WAITING_BYTES Gauge "mangrove_tombstone_waiting_bytes" ["for"] "Bytes of their keys and records.";
        RESURRECTIONS_BLOCKED Counter "mangrove_resurrections_blocked_total" []
            "Values not taken from other members, because they had been replaced or deleted long ago.";
        QUARANTINED Counter "mangrove_quarantined_total" [] "Values put into the quarantine file.";
        QUARANTINE_BYTES Gauge "mangrove_quarantine_bytes" [] "Bytes of the values in the quarantine file.";
    }
    "What goes between members?" {
        PEER_SENT Counter "mangrove_peer_sent_bytes_total" [] "Bytes of frames written to other members.";
        PEER_RECEIVED Counter "mangrove_peer_received_bytes_total" [] "Bytes of frames that came from them.";
        PEER_DIAL_FAILURES Counter "mangrove_peer_dial_failures_total" [] "Attempts to connect to a member that failed.";
        PEER_DROPPED Counter "mangrove_peer_frames_dropped_total" ["reason"]
            "Frames that never left: their peer's queue was full, or their connection ended or could not be made.";
        PEER_REFUSED Counter "mangrove_peer_refused_total" ["reason"]
            "What came to the gossip port and was refused, by what was wrong with it.";
        HEARTBEATS_SENT Counter "mangrove_heartbeats_sent_total" [] "Datagrams sent.";
        HEARTBEATS_RECEIVED Counter "mangrove_heartbeats_received_total" [] "Datagrams received.";
        HEARTBEATS_DROPPED Counter "mangrove_heartbeats_dropped_total" [] "Datagrams that could not be sent.";
    }
    "How is the process?" {
        CPU_SECONDS Counter "process_cpu_seconds_total" [] "Processor time that the process has used.";
        RESIDENT_MEMORY Gauge "process_resident_memory_bytes" [] "Memory that it has now.";
        VIRTUAL_MEMORY Gauge "process_virtual_memory_bytes" [] "Memory that it has asked for.";
        START_TIME Gauge "process_start_time_seconds" [] "When it began, in seconds since 1970.";
        OPEN_FDS Gauge "process_open_fds" [] "Files and connections that it has open.";
        OPEN_FDS_MAX Gauge "process_max_fds" [] "How many it may have open.";
        CERTIFICATE_EXPIRY Gauge "mangrove_certificate_expiry_timestamp_seconds" ["shown_to"]
            "When the certificate expires, since 1970, that clients or other members are shown; absent for those made from the cluster secret, which do not.";
        LOG_DROPPED Counter "mangrove_log_lines_dropped_total" []
            "Log lines dropped because the reader of the log was too slow.";
        SPANS Counter "mangrove_spans_total" ["outcome"]
            "Spans for the collector of traces: sent, or lost, since it did not take them or too many waited.";
    }
}

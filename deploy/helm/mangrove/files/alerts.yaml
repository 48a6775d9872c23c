# Prometheus alert rules. docs/operate/runbook.md has a section for each alert that explains what to do. docs/operate/monitoring.md has a command
# that turns the `runbook` paths into links.
#
# Severity "page" means that clients are affected, or will be within hours. "ticket" means that it can wait until the morning.
# The rules group nodes by the `job` label. Use one job per cluster, with a name that begins with `mangrove`, such as
# `mangrove`, `mangrove-eu` or `mangrove-test`.
# The members report on all followers, so you need not scrape those. If you do, use a job with another name, such as `followers`.
# A failed scrape does not reveal a node's role, so an offline follower would otherwise count as a member that is down.
groups:
  - name: mangrove
    rules:
      # --- Availability ---
      - alert: MangroveNobodyServes
        # If a whole cluster is down, its failed scrapes are the only remaining signal.
        # In Kubernetes, even those vanish with the members' pods, while the chart's followers keep serving.
        expr: |
          max by (job) (mangrove_serving unless on (job, instance) mangrove_is_follower == 1) == 0
          or max by (job) (up{job=~"mangrove.*"}) == 0
          or (absent(mangrove_serving{job!~"followers/.+"}) unless on () up{job=~"mangrove.*"} == 0)
        for: 1m
        labels:
          severity: page
        annotations:
          summary: No node is serving clients.
          description: No node of the cluster serves reads and writes, or none can be scraped.
          runbook: docs/operate/runbook.md#mangrovenobodyserves

      - alert: MangroveWritesStopped
        expr: mangrove_writes_stopped == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} no longer accepts writes."
          description: Its store has stopped, usually because the disk is full or failing. All members hold the same data, so the other disks may fill up, too.
          runbook: docs/operate/runbook.md#mangrovewritesstopped

      - alert: MangrovePartition
        # A removed node keeps running and sees all members as down. It does not serve clients, so it is excluded.
        expr: |
          max by (job) (mangrove_members{state="down"} and on (job, instance) mangrove_serving == 1) > 0
          and
          max by (job) (mangrove_members{state="down"} and on (job, instance) mangrove_serving == 1)
            + count by (job) (mangrove_serving == 1 unless on (job, instance) mangrove_is_follower == 1)
            > max by (job) (sum by (job, instance) (mangrove_members{state!="removed"}))
        for: 2m
        labels:
          severity: page
        annotations:
          summary: Nodes that serve clients cannot reach each other.
          description: One member sees a running member as down. Each side serves clients and lacks the other side's writes.
          runbook: docs/operate/runbook.md#mangrovepartition

      - alert: MangroveIsolated
        expr: mangrove_warning{type="isolated"} == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has no contact with any other member."
          description: It serves clients, and the writes that it accepts are not replicated.
          runbook: docs/operate/runbook.md#mangroveisolated

      - alert: MangroveNoDatagrams
        expr: mangrove_warning{type="no-datagrams"} == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} receives no heartbeats over UDP."
          description: Heartbeats arrive over TCP instead, and data is still replicated. Failed members take longer to detect.
          runbook: docs/operate/runbook.md#mangrovenodatagrams

      - alert: MangroveLinkBroken
        expr: mangrove_link_broken == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The link from {{ $labels.instance }} to {{ $labels.member }} is broken."
          description: Both members are alive, and others pass their writes on. Requests that need both of them fail.
          runbook: docs/operate/runbook.md#mangrovelinkbroken

      - alert: MangroveForeignSeed
        expr: mangrove_warning{type="foreign-seed"} == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "A seed of {{ $labels.instance }} belongs to another cluster."
          description: The two clusters never merge. Clients that use both see different data.
          runbook: docs/operate/runbook.md#mangroveforeignseed

      - alert: MangroveNodeDown
        expr: up{job=~"mangrove.*"} == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is unreachable."
          description: The other members keep serving. Tombstones accumulate until it returns, and one copy of the data is unavailable.
          runbook: docs/operate/runbook.md#mangrovenodedown

      - alert: MangroveNotServing
        expr: mangrove_serving == 0 unless mangrove_writes_stopped == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is running but not serving clients."
          description: It has not joined yet, is behind or catching up, is leaving or was removed, or is a follower that is empty or too stale. Its /readyz gives the reason.
          runbook: docs/operate/runbook.md#mangrovenotserving

      - alert: MangroveRestarts
        expr: changes(process_start_time_seconds{job=~"mangrove.*|followers(/.+)?"}[30m]) > 2
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} keeps restarting."
          description: "It has started {{ $value }} times in half an hour."
          runbook: docs/operate/runbook.md#mangroverestarts

      # --- Replication ---
      - alert: MangroveReplicasDiffer
        expr: mangrove_difference_age_seconds > 300 unless on (job) mangrove_behind == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has been out of sync with another member for {{ $value | humanizeDuration }}."
          description: Both are reachable, but their data differs and repair has not synchronised them. Clients may read stale values.
          runbook: docs/operate/runbook.md#mangrovereplicasdiffer

      - alert: MangroveCatchUpSlow
        expr: mangrove_warning{type="catching-up"} == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is still fetching the writes that it missed."
          description: It reports ready, so clients may read stale values from it. Its /readyz gives the progress.
          runbook: docs/operate/runbook.md#mangrovecatchupslow

      - alert: MangroveRepairStalled
        # The metric is already a duration, so `for` is unnecessary. A change of the `last_error` label would also reset it.
        expr: mangrove_repair_stalled_seconds > 600
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has completed no repair with a majority for {{ $value | humanizeDuration }}."
          description: "It may lack writes of other members, and they may lack its writes. The last error is: {{ $labels.last_error }}."
          runbook: docs/operate/runbook.md#mangroverepairstalled

      - alert: MangroveRepairFails
        expr: sum by (job, instance) (increase(mangrove_repair_failures_total{reason!~".*(gone|replaced|stopping|not_member)"}[30m])) > 10
        labels:
          severity: ticket
        annotations:
          summary: "Repair sessions of {{ $labels.instance }} are failing."
          description: "{{ $value | humanize }} repair sessions failed in half an hour."
          runbook: docs/operate/runbook.md#mangroverepairfails

      # --- Followers ---
      - alert: MangroveFleetStale
        # Every member reports the whole fleet. In a large fleet, a few followers are always starting.
        expr: |
          max by (job) (
            (mangrove_fleet_followers - on (job, instance) mangrove_fleet_followers_fresher_than{seconds="60"})
              / (mangrove_fleet_followers > 0)
          ) > 0.01
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value | humanizePercentage }} of the connected followers are more than a minute stale."
          description: Their clients may read old values. Disconnected followers are not counted.
          runbook: docs/operate/runbook.md#mangrovefleetstale

      - alert: MangroveFollowersMissing
        # A member that is cut off from the others also misses their followers, so the lowest count applies.
        expr: min by (job) (mangrove_fleet_followers_missing + mangrove_fleet_followers_disconnected) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Followers are missing or disconnected: {{ $value }}."
          description: They receive no writes. `mangrove followers list` names them.
          runbook: docs/operate/runbook.md#mangrovefollowersmissing

      - alert: MangroveBundleAgentsFailing
        # A member counts the last state of an agent that has moved to another member for 11 minutes, and then counts it as
        # silent. The alert therefore waits longer than that, and ignores silent agents.
        expr: sum by (job, bundle) (mangrove_bundle_agents{state=~"failed|unhealthy|blocked"}) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Agents of the bundle {{ $labels.bundle }} are failing: {{ $value }}."
          description: They lack their revision, or their application is unhealthy. `mangrove bundle status` names them.
          runbook: docs/operate/runbook.md#mangrovebundleagentsfailing

      - alert: MangroveBundleAgentsSilent
        # An agent whose token is refused cannot report that.
        expr: |
          sum by (job, bundle) (mangrove_bundle_agents{state="silent"}) > 0
          unless sum by (job, bundle) (mangrove_bundle_agents{state!~"silent|stopped"}) > 0
        for: 20m
        labels:
          severity: ticket
        annotations:
          summary: "All agents of the bundle {{ $labels.bundle }} have stopped reporting."
          description: They probably receive no revisions. Their token may have expired.
          runbook: docs/operate/runbook.md#mangrovebundleagentssilent

      - alert: MangroveFollowersRefused
        # A refused follower retries at least every 10 s, so a single one exceeds the threshold.
        expr: |
          sum by (job, reason)
            (rate(mangrove_follower_refusals_total{reason=~"token|scope|cluster|generation|watermark"}[5m])) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Followers are refused because of their {{ $labels.reason }}."
          description: They receive no writes until an operator intervenes. Unless their token is refused, they keep serving the data that they have.
          runbook: docs/operate/runbook.md#mangrovefollowersrefused

      - alert: MangroveFollowerSlotsFull
        # It is normal for all slots of a member to be in use. It refuses a follower only if no relay has a slot either.
        expr: sum by (job) (rate(mangrove_follower_refusals_total{reason="full"}[5m])) > 0.05
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: Followers find no free slot.
          description: They receive no writes until you add relays or slots.
          runbook: docs/operate/runbook.md#mangrovefollowerslotsfull

      - alert: MangroveFollowerBlocked
        # A change of the `reason` label would reset `for`, so the rule drops that label.
        expr: max by (job, instance) (mangrove_upstream_blocked) == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The follower {{ $labels.instance }} finds no upstream."
          description: It receives no writes. Unless its token is refused, it keeps serving the data that it has. Its /readyz gives the reason.
          runbook: docs/operate/runbook.md#mangrovefollowerblocked

      - alert: MangroveFollowerStale
        expr: mangrove_staleness_seconds > 300 unless on (job, instance) mangrove_upstream_blocked == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The data of the follower {{ $labels.instance }} may be {{ $value | humanizeDuration }} old."
          description: It has an upstream, but cannot confirm that it has the recent writes.
          runbook: docs/operate/runbook.md#mangrovefollowerstale

      # --- Requests ---
      - alert: MangroveRequestsFail
        expr: |
          sum by (job) (rate(mangrove_http_requests_total{status=~"5xx|gone", call!~"wait|watch|probe"}[5m]))
            / sum by (job) (rate(mangrove_http_requests_total{call!~"wait|watch|probe"}[5m])) > 0.05
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          description: They get a 5xx response, or their clients disconnect before the response.
          runbook: docs/operate/runbook.md#mangroverequestsfail

      - alert: MangroveRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, call, le)
            (rate(mangrove_http_request_duration_seconds_bucket{call=~"get|put|patch|delete"}[5m]))) > 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The p99 latency of {{ $labels.call }} requests on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: Reads normally take well under a millisecond, and writes take as long as a disk flush.
          runbook: docs/operate/runbook.md#mangroverequestsslow

      - alert: MangroveRedisFails
        expr: |
          sum by (job) (rate(mangrove_redis_server_errors_total[5m]))
            / sum by (job) (rate(mangrove_redis_commands_total[5m])) > 0.05
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of Redis commands fail."
          description: The nodes cannot run them. Mistakes of clients, such as unknown commands, are not counted.
          runbook: docs/operate/runbook.md#mangroveredisfails

      - alert: MangroveRedisSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le)
            (rate(mangrove_redis_pipeline_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The p99 latency of Redis commands on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: Commands that arrive together are measured as one. Writes normally take as long as a disk flush.
          runbook: docs/operate/runbook.md#mangroveredisslow

      - alert: MangroveQuorumsFail
        expr: |
          sum by (job, type)
            (rate(mangrove_http_problems_total{type=~"too-few-members|too-few-copies|too-few-answers|undecided|outcome-unknown"}[5m])) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Requests are failing with {{ $labels.type }}."
          description: Fewer members respond in time than conditions, locks, and requests with w= or r= need. Plain reads and writes still succeed.
          runbook: docs/operate/runbook.md#mangrovequorumsfail

      # --- Disk ---
      - alert: MangroveDiskFull
        expr: |
          mangrove_disk_free_bytes / mangrove_disk_size_bytes < 0.05
          or mangrove_disk_free_bytes / mangrove_disk_size_bytes and mangrove_disk_nearly_full == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free."
          description: Below its free space threshold, the node refuses values from clients. Once the disk is full, it refuses all writes until there is room again.
          runbook: docs/operate/runbook.md#mangrovediskfull

      - alert: MangroveQuotaNearlyFull
        expr: max by (job, prefix) (mangrove_quota_usage_bytes / (mangrove_quota_limit_bytes > 0)) >= 0.9
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The prefix '{{ $labels.prefix }}' uses {{ $value | humanizePercentage }} of its quota."
          description: At the limit, members refuse new keys and larger values under it. Delete keys, or raise the limit with `mangrove quota set`.
          runbook: docs/operate/runbook.md#mangrovequotanearlyfull

      - alert: MangroveDiskFills
        expr: |
          predict_linear(mangrove_disk_free_bytes[6h], 3 * 86400) < 0
          and mangrove_disk_free_bytes / mangrove_disk_size_bytes < 0.5
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within three days."
          description: This estimate extrapolates from the last six hours.
          runbook: docs/operate/runbook.md#mangrovediskfills

      - alert: MangroveDiskSlow
        # When flushes are rare, a single slow one would set the p99, so the rule requires more than five. Flushes that take minutes
        # are too few for that, and are caught by the age of the flush in progress. Prometheus 3 rewrites le="1" as "1.0".
        expr: |
          mangrove_flush_age_seconds > 10
          or
          avg_over_time(mangrove_flush_age_seconds[5m]) > 10
          or
          histogram_quantile(0.99, sum by (job, instance, le) (rate(mangrove_flush_duration_seconds_bucket[5m]))) > 1
          and on (job, instance)
          sum by (job, instance) (increase(mangrove_flush_duration_seconds_count[5m]))
            - sum by (job, instance) (increase(mangrove_flush_duration_seconds_bucket{le=~"1|1.0"}[5m])) > 5
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to flush."
          description: Every write waits for a flush.
          runbook: docs/operate/runbook.md#mangrovediskslow

      - alert: MangroveRecordsDamaged
        expr: increase(mangrove_records_damaged_total[1d]) > 0 or mangrove_damage_unhealed == 1
        labels:
          severity: ticket
        annotations:
          summary: "Records of {{ $labels.instance }} were damaged."
          description: They are fetched again from the other members. Memory or the disk may be failing.
          runbook: docs/operate/runbook.md#mangroverecordsdamaged

      - alert: MangroveDataLost
        expr: mangrove_warning{type="data-lost"} == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has lost data that no member could heal."
          description: Its followers receive no updates until you have restored the data or accepted the loss.
          runbook: docs/operate/runbook.md#mangrovedatalost

      - alert: MangroveStoreMovedAside
        expr: mangrove_warning{type="store-moved-aside"} == 1
        labels:
          severity: ticket
        annotations:
          summary: "A store of {{ $labels.instance }} could not be opened, and was moved aside."
          description: The node fetched the missing data from other members. Writes that only this node had may be in the directory that was moved aside.
          runbook: docs/operate/runbook.md#mangrovestoremovedaside

      - alert: MangroveScrubLate
        expr: mangrove_oldest_unverified_age_seconds > 3 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not scrubbed all of its data for {{ $value | humanizeDuration }}."
          description: Damaged records may go undetected.
          runbook: docs/operate/runbook.md#mangrovescrublate

      # --- Maintenance ---
      - alert: MangroveDeletesWait
        expr: max by (job, member) (mangrove_watermark_waits_seconds) > 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Tombstone collection has been blocked by {{ $labels.member }} for {{ $value | humanizeDuration }}."
          description: Tombstones use space on every node until that member has received them or is removed.
          runbook: docs/operate/runbook.md#mangrovedeleteswait

      - alert: MangroveConditionUndecided
        expr: mangrove_open_proposal_age_seconds > 600
        labels:
          severity: ticket
        annotations:
          summary: "A conditional write at {{ $labels.instance }} has been undecided for {{ $value | humanizeDuration }}."
          description: This member finds no majority for it. Tombstone collection waits on every member.
          runbook: docs/operate/runbook.md#mangroveconditionundecided

      - alert: MangroveValuesAside
        expr: mangrove_quarantine_bytes > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has quarantined values."
          description: Only this node had them when it was restored from a backup or removed. An operator must decide whether to import them.
          runbook: docs/operate/runbook.md#mangrovevaluesaside

      - alert: MangroveClocksDiffer
        expr: |
          max by (job, member) (mangrove_member_clock_ahead_seconds) > 5
          and max by (job, member) (changes(mangrove_member_clock_ahead_seconds[30m])) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The clock of {{ $labels.member }} is {{ $value | humanizeDuration }} ahead of another member's clock."
          description: No data is lost, but concurrent values may be listed in the wrong order.
          runbook: docs/operate/runbook.md#mangroveclocksdiffer

      - alert: MangroveFilesRunOut
        expr: process_open_fds{job=~"mangrove.*|followers(/.+)?"} / process_max_fds > 0.9
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its open file limit."
          description: The store stops if it cannot open a file.
          runbook: docs/operate/runbook.md#mangrovefilesrunout

      - alert: MangroveCertificateExpires
        expr: mangrove_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The certificate that {{ $labels.instance }} presents to {{ $labels.shown_to }} has expired or expires within a week."
          description: They refuse the node once it has expired. The node loads a renewed certificate from its file without a restart.
          runbook: docs/operate/runbook.md#mangrovecertificateexpires

      - alert: MangroveTokenExpires
        expr: max by (job, token) (mangrove_token_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The access token {{ $labels.token }} expires within a week."
          description: Its clients, followers and agents will then be refused. Replace it with `mangrove token rotate`.
          runbook: docs/operate/runbook.md#mangrovetokenexpires

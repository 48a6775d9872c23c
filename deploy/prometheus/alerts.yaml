# Alerts for Prometheus. Each has a section of its name in docs/runbook.md that says what to do. docs/operations.md has a command that
# makes these paths links which can be clicked.
#
# severity "page": clients are affected, or will be within hours: wake somebody. "ticket": it can wait until the morning.
# The rules go by the label `job` that Prometheus gives to what it scrapes: one job a cluster, `mangrove` here. Where there are
# several, let each one's name begin so: `mangrove-eu`, `mangrove-test`.
groups:
  - name: mangrove
    rules:
      # --- Who answers? ---
      - alert: MangroveNobodyServes
        # Of a cluster that is down as a whole nothing is left but that it cannot be scraped.
        expr: |
          max by (job) (mangrove_serving) == 0
          or max by (job) (up{job=~"mangrove.*"}) == 0
          or (absent(mangrove_serving) unless on () up{job=~"mangrove.*"} == 0)
        for: 1m
        labels:
          severity: page
        annotations:
          summary: No node answers clients.
          description: No node of the cluster serves reads and writes, or none can be scraped.
          runbook: docs/runbook.md#mangrovenobodyserves

      - alert: MangroveWritesStopped
        expr: mangrove_writes_stopped == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} takes no more writes."
          description: Its store has stopped, mostly for a disk that is full or fails. All members hold the same data, so the disks of the others may fill, too.
          runbook: docs/runbook.md#mangrovewritesstopped

      - alert: MangrovePartition
        # A node that was removed goes on running, and hears nobody: it serves nothing and does not count.
        expr: |
          max by (job) (mangrove_members{state="down"} and on (job, instance) mangrove_serving == 1) > 0
          and
          max by (job) (mangrove_members{state="down"} and on (job, instance) mangrove_serving == 1)
            + count by (job) (mangrove_serving == 1)
            > max by (job) (sum by (job, instance) (mangrove_members{state!="removed"}))
        for: 2m
        labels:
          severity: page
        annotations:
          summary: Nodes that serve clients do not hear each other.
          description: A member that is up is down to another one. Each side serves clients and lacks what the other takes.
          runbook: docs/runbook.md#mangrovepartition

      - alert: MangroveIsolated
        expr: mangrove_warning{type="isolated"} == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} meets no other member."
          description: It serves clients, and what they write there is on no other disk.
          runbook: docs/runbook.md#mangroveisolated

      - alert: MangroveNoDatagrams
        expr: mangrove_warning{type="no-datagrams"} == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} gets no heartbeats by UDP."
          description: They come by connections instead, so the data is replicated. It takes longer until a member that has died is seen as down.
          runbook: docs/runbook.md#mangrovenodatagrams

      - alert: MangroveForeignSeed
        expr: mangrove_warning{type="foreign-seed"} == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "A seed of {{ $labels.instance }} belongs to another cluster."
          description: The two clusters never merge. Clients that use both see different data.
          runbook: docs/runbook.md#mangroveforeignseed

      - alert: MangroveNodeDown
        expr: up{job=~"mangrove.*"} == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: The others go on without it. Deletes are kept until it is back, and one copy of all data is missing.
          runbook: docs/runbook.md#mangrovenodedown

      - alert: MangroveNotServing
        expr: mangrove_serving == 0 unless mangrove_writes_stopped == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} runs and serves no clients."
          description: It has not joined yet, is behind, is leaving or was removed. Its /readyz says which.
          runbook: docs/runbook.md#mangrovenotserving

      - alert: MangroveRestarts
        expr: changes(process_start_time_seconds{job=~"mangrove.*"}[30m]) > 2
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} starts again and again."
          description: "It has started {{ $value }} times in half an hour."
          runbook: docs/runbook.md#mangroverestarts

      # --- Do the replicas agree? ---
      - alert: MangroveReplicasDiffer
        expr: mangrove_difference_age_seconds > 300 unless on (job) mangrove_behind == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has not agreed with another member for {{ $value | humanizeDuration }}."
          description: Both answer, their data differs, and repair has not brought them together. Clients may read old values.
          runbook: docs/runbook.md#mangrovereplicasdiffer

      - alert: MangroveRepairStalled
        # The age makes a `for` needless, and another last error would restart it.
        expr: mangrove_repair_stalled_seconds > 600
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has completed no repair with a majority for {{ $value | humanizeDuration }}."
          description: "It may lack writes of other members, and they may lack its writes. The last error is: {{ $labels.last_error }}."
          runbook: docs/runbook.md#mangroverepairstalled

      - alert: MangroveRepairFails
        expr: sum by (job, instance) (increase(mangrove_repair_failures_total{reason!~".*(gone|replaced|stopping|not_member)"}[30m])) > 10
        labels:
          severity: ticket
        annotations:
          summary: "Sessions of {{ $labels.instance }} fail."
          description: "{{ $value | humanize }} sessions of repair broke off in half an hour."
          runbook: docs/runbook.md#mangroverepairfails

      # --- Are requests slow, or refused? ---
      - alert: MangroveRequestsFail
        expr: |
          sum by (job) (rate(mangrove_http_requests_total{status=~"5xx|gone", call!~"wait|watch|probe"}[5m]))
            / sum by (job) (rate(mangrove_http_requests_total{call!~"wait|watch|probe"}[5m])) > 0.05
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          description: They are answered with a 5xx, or their clients give up before there is an answer.
          runbook: docs/runbook.md#mangroverequestsfail

      - alert: MangroveRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, call, le)
            (rate(mangrove_http_request_duration_seconds_bucket{call=~"get|put|delete"}[5m]))) > 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "One {{ $labels.call }} in a hundred takes longer than {{ $value | humanizeDuration }} on {{ $labels.instance }}."
          description: Reads take well under a millisecond, and writes as long as the disk takes to flush.
          runbook: docs/runbook.md#mangroverequestsslow

      - alert: MangroveQuorumsFail
        expr: |
          sum by (job, type)
            (rate(mangrove_http_problems_total{type=~"too-few-members|too-few-copies|too-few-answers"}[5m])) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Requests end with {{ $labels.type }}."
          description: Clients ask for more members, by w= or r=, than answer in time. Requests without them go on.
          runbook: docs/runbook.md#mangrovequorumsfail

      # --- Is the disk all right? ---
      - alert: MangroveDiskFull
        expr: |
          mangrove_disk_free_bytes / mangrove_disk_size_bytes < 0.05
          or mangrove_disk_free_bytes / mangrove_disk_size_bytes and mangrove_disk_nearly_full == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free."
          description: Below what it keeps free the node takes no more values from clients. Once it is full, it takes no writes at all until it is restarted.
          runbook: docs/runbook.md#mangrovediskfull

      - alert: MangroveDiskFills
        expr: |
          predict_linear(mangrove_disk_free_bytes[6h], 3 * 86400) < 0
          and mangrove_disk_free_bytes / mangrove_disk_size_bytes < 0.5
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within three days."
          description: That is so if it goes on as in the last six hours.
          runbook: docs/runbook.md#mangrovediskfills

      - alert: MangroveDiskSlow
        # In a quiet night there are so few flushes that one slow one would be one in a hundred: it takes more than five. Those that
        # take minutes are fewer, and seen by the age of the one under way. Prometheus 3 writes 1.0 where a node says 1.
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
          runbook: docs/runbook.md#mangrovediskslow

      - alert: MangroveRecordsDamaged
        expr: increase(mangrove_records_damaged_total[1d]) > 0 or mangrove_damage_unhealed == 1
        labels:
          severity: ticket
        annotations:
          summary: "Records of {{ $labels.instance }} were damaged."
          description: They are fetched again from the other members. Memory or the disk may be failing.
          runbook: docs/runbook.md#mangroverecordsdamaged

      - alert: MangroveStoreMovedAside
        expr: mangrove_warning{type="store-moved-aside"} == 1
        labels:
          severity: ticket
        annotations:
          summary: "A store of {{ $labels.instance }} could not be opened, and was moved aside."
          description: The others have brought what it lacks. Writes that it alone had may be in the folder that was moved.
          runbook: docs/runbook.md#mangrovestoremovedaside

      - alert: MangroveScrubLate
        expr: mangrove_oldest_unverified_age_seconds > 3 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not read all of its data for {{ $value | humanizeDuration }}."
          description: A damaged record may lie there unseen.
          runbook: docs/runbook.md#mangrovescrublate

      # --- What waits for somebody? ---
      - alert: MangroveDeletesWait
        expr: max by (job, member) (mangrove_watermark_waits_seconds) > 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Deletes have waited for {{ $labels.member }} for {{ $value | humanizeDuration }}."
          description: Tombstones take space on every node until that member has seen them, or is removed.
          runbook: docs/runbook.md#mangrovedeleteswait

      - alert: MangroveValuesAside
        expr: mangrove_quarantine_bytes > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has put values aside."
          description: Only this node still had them when it came back from a backup, or was removed. Somebody has to say whether they are wanted.
          runbook: docs/runbook.md#mangrovevaluesaside

      - alert: MangroveClocksDiffer
        expr: |
          max by (job, member) (mangrove_member_clock_ahead_seconds) > 5
          and max by (job, member) (changes(mangrove_member_clock_ahead_seconds[30m])) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The clock of {{ $labels.member }} is {{ $value | humanizeDuration }} ahead of another."
          description: Nothing is lost by that, but of concurrent values the wrong one may be shown first.
          runbook: docs/runbook.md#mangroveclocksdiffer

      - alert: MangroveFilesRunOut
        expr: process_open_fds{job=~"mangrove.*"} / process_max_fds > 0.9
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its files open."
          description: A store that cannot open a file stops.
          runbook: docs/runbook.md#mangrovefilesrunout

      - alert: MangroveCertificateExpires
        expr: mangrove_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The certificate that {{ $labels.instance }} shows to {{ $labels.shown_to }} expires within a week, or has."
          description: From then on they refuse the node. One that is renewed in its file is taken without a restart.
          runbook: docs/runbook.md#mangrovecertificateexpires

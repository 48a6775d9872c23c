# Tests the alert rules against realistic scenarios: `promtool test rules deploy/prometheus/alerts.test.yaml`.
# Each case lists every alert that should fire at a given time, so that unexpected alerts fail the test.
rule_files:
  - alerts.yaml
evaluation_interval: 1m

tests:
  - name: three healthy nodes fire no alerts, even while writes make roots differ for seconds
    interval: 1m
    input_series:
      - series: up{job="mangrove", instance="n1"}
        values: 1x200
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x200
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x200
      - series: mangrove_serving{job="mangrove", instance="n3"}
        values: 1x200
      - series: mangrove_warning{job="mangrove", instance="n1", type="isolated"}
        values: 0x200
      - series: mangrove_warning{job="mangrove", instance="n1", type="no-datagrams"}
        values: 0x200
      - series: mangrove_warning{job="mangrove", instance="n1", type="store-moved-aside"}
        values: 0x200
      - series: mangrove_writes_stopped{job="mangrove", instance="n1"}
        values: 0x200
      - series: mangrove_behind{job="mangrove", instance="n1"}
        values: 0x200
      - series: mangrove_members{job="mangrove", instance="n1", state="alive"}
        values: 3x200
      - series: mangrove_members{job="mangrove", instance="n1", state="down"}
        values: 0x200
      - series: mangrove_members{job="mangrove", instance="n1", state="removed"}
        values: 7x200
      - series: mangrove_difference_age_seconds{job="mangrove", instance="n1"}
        values: 3 0 5 2 0x196
      - series: mangrove_http_requests_total{job="mangrove", instance="n1", call="get", status="2xx"}
        values: 0+600x200
      - series: mangrove_http_requests_total{job="mangrove", instance="n1", call="get", status="5xx"}
        values: 0+6x200
      - series: mangrove_http_requests_total{job="mangrove", instance="n1", call="watch", status="gone"}
        values: 0+6000x200
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="get", le="0.001"}
        values: 0+600x200
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="get", le="+Inf"}
        values: 0+601x200
      - series: mangrove_http_problems_total{job="mangrove", instance="n1", type="too-few-copies"}
        values: 3x200
      - series: mangrove_flush_duration_seconds_bucket{job="mangrove", instance="n1", le="0.01"}
        values: 0+600x200
      - series: mangrove_flush_duration_seconds_bucket{job="mangrove", instance="n1", le="+Inf"}
        values: 0+601x200
      - series: mangrove_flush_age_seconds{job="mangrove", instance="n1"}
        values: 0 0.1 0 0 0x196
      - series: mangrove_disk_free_bytes{job="mangrove", instance="n1"}
        values: 600000-10x200
      - series: mangrove_disk_size_bytes{job="mangrove", instance="n1"}
        values: 1000000x200
      - series: mangrove_repair_failures_total{job="mangrove", instance="n1", reason="peer_gone"}
        values: 0+5x200
      - series: mangrove_records_damaged_total{job="mangrove", instance="n1"}
        values: 0x200
      - series: mangrove_damage_unhealed{job="mangrove", instance="n1"}
        values: 0x200
      - series: mangrove_oldest_unverified_age_seconds{job="mangrove", instance="n1"}
        values: 80000x200
      - series: mangrove_watermark_waits_seconds{job="mangrove", instance="n1", member="n2"}
        values: 12x200
      - series: mangrove_quarantine_bytes{job="mangrove", instance="n1"}
        values: 0x200
      - series: mangrove_member_clock_ahead_seconds{job="mangrove", instance="n1", member="n2"}
        values: 0x200
      - series: process_open_fds{job="mangrove", instance="n1"}
        values: 60x200
      - series: process_max_fds{job="mangrove", instance="n1"}
        values: 1024x200
      - series: process_start_time_seconds{job="mangrove", instance="n1"}
        values: 1700000000x200
    promql_expr_test:
      - expr: ALERTS
        eval_time: 3h
        exp_samples: []

  - name: one of three nodes is down, which is not a partition
    interval: 1m
    input_series:
      - series: up{job="mangrove", instance="n1"}
        values: 1x70
      - series: up{job="mangrove", instance="n2"}
        values: 1x70
      - series: up{job="mangrove", instance="n3"}
        values: 1x9 0x60
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x70
      - series: mangrove_members{job="mangrove", instance="n1", state="alive"}
        values: 3x9 2x60
      - series: mangrove_members{job="mangrove", instance="n1", state="down"}
        values: 0x9 1x60
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 14m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNodeDown", alertstate="firing", severity="ticket", job="mangrove", instance="n3"}
            value: 1

  - name: the link between one node and two others is cut
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="n3"}
        values: 1x70
      - series: mangrove_members{job="mangrove", instance="n1", state="alive"}
        values: 1x70
      - series: mangrove_members{job="mangrove", instance="n1", state="down"}
        values: 2x70
      - series: mangrove_members{job="mangrove", instance="n2", state="alive"}
        values: 2x70
      - series: mangrove_members{job="mangrove", instance="n2", state="down"}
        values: 1x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="MangrovePartition", alertstate="firing", severity="page", job="mangrove"}
            value: 1

  - name: a serving node has warnings
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_warning{job="mangrove", instance="n1", type="isolated"}
        values: 0x9 1x4 0x9 1x46
      - series: mangrove_warning{job="mangrove", instance="n1", type="no-datagrams"}
        values: 0x39 1x30
      - series: mangrove_warning{job="mangrove", instance="n1", type="store-moved-aside"}
        values: 0x49 1x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: ALERTS{alertname="MangroveIsolated", alertstate="firing", severity="page", job="mangrove", instance="n1", type="isolated"}
            value: 1
      - expr: ALERTS{alertstate="firing", severity="ticket"}
        eval_time: 60m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNoDatagrams", alertstate="firing", severity="ticket", job="mangrove", instance="n1", type="no-datagrams"}
            value: 1
          - labels: ALERTS{alertname="MangroveStoreMovedAside", alertstate="firing", severity="ticket", job="mangrove", instance="n1", type="store-moved-aside"}
            value: 1

  - name: a member loses data until an operator accepts that
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x30
      - series: mangrove_warning{job="mangrove", instance="n1", type="data-lost"}
        values: 0x9 1x9 0x10
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: ALERTS{alertname="MangroveDataLost", alertstate="firing", severity="page", job="mangrove", instance="n1", type="data-lost"}
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples: []

  - name: repair stalls, its error changes, and a seed belongs to another cluster
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x30
      - series: mangrove_repair_stalled_seconds{job="mangrove", instance="n1", last_error="peer_gone"}
        values: 0+60x9 stale
      - series: mangrove_repair_stalled_seconds{job="mangrove", instance="n1", last_error="timed_out"}
        values: _x10 600+60x20
      - series: mangrove_warning{job="mangrove", instance="n1", type="foreign-seed"}
        values: 0x5 1x25
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: ALERTS{alertname="MangroveRepairStalled", alertstate="firing", severity="ticket", job="mangrove", instance="n1", last_error="timed_out"}
            value: 1
          - labels: ALERTS{alertname="MangroveForeignSeed", alertstate="firing", severity="ticket", job="mangrove", instance="n1", type="foreign-seed"}
            value: 1

  - name: one member catches up within minutes, and another does not
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x20
      - series: mangrove_warning{job="mangrove", instance="n1", type="catching-up"}
        values: 0x5 1x4 0x10
      - series: mangrove_warning{job="mangrove", instance="n2", type="catching-up"}
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="MangroveCatchUpSlow", alertstate="firing", severity="ticket", job="mangrove", instance="n2", type="catching-up"}
            value: 1

  - name: one link recovers within minutes, and another stays broken
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x20
      - series: mangrove_link_broken{job="mangrove", instance="n1", member="n2"}
        values: 1x2 stale
      - series: mangrove_link_broken{job="mangrove", instance="n1", member="n3"}
        values: 1x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="MangroveLinkBroken", alertstate="firing", severity="ticket", job="mangrove", instance="n1", member="n3"}
            value: 1

  - name: a conditional write stays undecided
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x20
      - series: mangrove_open_proposal_age_seconds{job="mangrove", instance="n1"}
        values: 0+60x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: ALERTS{alertname="MangroveConditionUndecided", alertstate="firing", severity="ticket", job="mangrove", instance="n1"}
            value: 1

  - name: a removed node returns and sees all members as down
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="n3"}
        values: 0x70
      - series: mangrove_members{job="mangrove", instance="n1", state="alive"}
        values: 2x70
      - series: mangrove_members{job="mangrove", instance="n1", state="down"}
        values: 0x70
      - series: mangrove_members{job="mangrove", instance="n3", state="down"}
        values: 2x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNotServing", alertstate="firing", severity="ticket", job="mangrove", instance="n3"}
            value: 1

  - name: an idle period with one slow flush, followed by a slow disk
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x120
      - series: mangrove_flush_duration_seconds_count{job="mangrove", instance="n1"}
        values: 0+2x60 120+20x59
      - series: mangrove_flush_duration_seconds_bucket{job="mangrove", instance="n1", le="1.0"}
        values: 0+2x9 19+2x50 119x59
      - series: mangrove_flush_duration_seconds_bucket{job="mangrove", instance="n1", le="2.5"}
        values: 0+2x60 120+20x59
      - series: mangrove_flush_duration_seconds_bucket{job="mangrove", instance="n1", le="+Inf"}
        values: 0+2x60 120+20x59
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 13m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 80m
        exp_samples:
          - labels: ALERTS{alertname="MangroveDiskSlow", alertstate="firing", severity="page", job="mangrove", instance="n1"}
            value: 1

  - name: nothing can be scraped at all
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x5 stale
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNobodyServes", alertstate="firing", severity="page"}
            value: 1

  - name: one of two clusters is completely down, and keeps restarting
    interval: 1m
    input_series:
      - series: up{job="mangrove", instance="a1"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="a1"}
        values: 1x70
      - series: up{job="mangrove-b", instance="b1"}
        values: 1x9 0x60
      - series: up{job="mangrove-b", instance="b2"}
        values: 1x9 0x60
      - series: mangrove_serving{job="mangrove-b", instance="b1"}
        values: 1x9 stale
      - series: mangrove_serving{job="mangrove-b", instance="b2"}
        values: 1x9 stale
      - series: process_start_time_seconds{job="mangrove-b", instance="b1"}
        values: 1 2 3 4 4 4 4 4 4 4 stale
      - series: process_open_fds{job="mangrove-b", instance="b2"}
        values: 1000x9 stale
      - series: process_max_fds{job="mangrove-b", instance="b2"}
        values: 1024x9 stale
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples:
          - labels: ALERTS{alertname="MangroveRestarts", alertstate="firing", severity="ticket", job="mangrove-b", instance="b1"}
            value: 1
      - expr: ALERTS{alertname="MangroveFilesRunOut"}
        eval_time: 9m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFilesRunOut", alertstate="pending", severity="ticket", job="mangrove-b", instance="b2"}
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNobodyServes", alertstate="firing", severity="page", job="mangrove-b"}
            value: 1
          - labels: ALERTS{alertname="MangroveNodeDown", alertstate="firing", severity="ticket", job="mangrove-b", instance="b1"}
            value: 1
          - labels: ALERTS{alertname="MangroveNodeDown", alertstate="firing", severity="ticket", job="mangrove-b", instance="b2"}
            value: 1

  - name: a disk fills, and then the store stops
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x200
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x99 0x100
      - series: mangrove_writes_stopped{job="mangrove", instance="n2"}
        values: 0x99 1x100
      - series: mangrove_disk_free_bytes{job="mangrove", instance="n2"}
        values: 100000-1000x99 0x100
      - series: mangrove_disk_size_bytes{job="mangrove", instance="n2"}
        values: 1000000x200
      - series: mangrove_disk_free_bytes{job="mangrove", instance="n3"}
        values: 400000x200
      - series: mangrove_disk_size_bytes{job="mangrove", instance="n3"}
        values: 1000000x200
      - series: mangrove_disk_nearly_full{job="mangrove", instance="n3"}
        values: 0x150 1x50
    promql_expr_test:
      - expr: ALERTS{alertstate="firing", instance="n3"}
        eval_time: 170m
        exp_samples:
          - labels: ALERTS{alertname="MangroveDiskFull", alertstate="firing", severity="page", job="mangrove", instance="n3"}
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90m
        exp_samples:
          - labels: ALERTS{alertname="MangroveDiskFull", alertstate="firing", severity="page", job="mangrove", instance="n2"}
            value: 1
          - labels: ALERTS{alertname="MangroveDiskFills", alertstate="firing", severity="ticket", job="mangrove", instance="n2"}
            value: 1
      - expr: ALERTS{alertstate="firing", alertname!~"MangroveDisk.*"}
        eval_time: 130m
        exp_samples:
          - labels: ALERTS{alertname="MangroveWritesStopped", alertstate="firing", severity="page", job="mangrove", instance="n2"}
            value: 1

  - name: a new node catches up for half an hour, which is not divergence, and then stalls
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x200
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 0x29 1x100
      - series: mangrove_behind{job="mangrove", instance="n2"}
        values: 1x29 0x100
      - series: mangrove_difference_age_seconds{job="mangrove", instance="n1"}
        values: 0+60x200
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNotServing", alertstate="firing", severity="ticket", job="mangrove", instance="n2"}
            value: 1
    alert_rule_test:
      - alertname: MangroveReplicasDiffer
        eval_time: 60m
        exp_alerts:
          - exp_labels:
              severity: page
              job: mangrove
              instance: n1
            exp_annotations:
              summary: n1 has been out of sync with another member for 1h 0m 0s.
              description: Both are reachable, but their data differs and repair has not synchronised them. Clients may read stale values.
              runbook: docs/operate/runbook.md#mangrovereplicasdiffer

  - name: the disk of one node hangs, so clients disconnect before the response
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_flush_age_seconds{job="mangrove", instance="n1"}
        values: 0x9 0+60x60
      - series: mangrove_http_requests_total{job="mangrove", instance="n1", call="put", status="2xx"}
        values: 0+100x9 900x60
      - series: mangrove_http_requests_total{job="mangrove", instance="n1", call="put", status="gone"}
        values: 0x9 0+20x60
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="put", le="1"}
        values: 0+100x9 900x60
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="put", le="30"}
        values: 0+100x9 900+20x60
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="put", le="+Inf"}
        values: 0+100x9 900+20x60
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - labels: ALERTS{alertname="MangroveDiskSlow", alertstate="firing", severity="page", job="mangrove", instance="n1"}
            value: 1
          - labels: ALERTS{alertname="MangroveRequestsFail", alertstate="firing", severity="page", job="mangrove"}
            value: 1
          - labels: ALERTS{alertname="MangroveRequestsSlow", alertstate="firing", severity="page", job="mangrove", instance="n1", call="put"}
            value: 1

  - name: writes request more members than respond
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_http_problems_total{job="mangrove", instance="n1", type="too-few-copies"}
        values: 0+2x70
      - series: mangrove_http_problems_total{job="mangrove", instance="n1", type="undecided"}
        values: 0+2x70
      - series: mangrove_http_problems_total{job="mangrove", instance="n1", type="key-not-found"}
        values: 0+900x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: ALERTS{alertname="MangroveQuorumsFail", alertstate="firing", severity="ticket", job="mangrove", type="too-few-copies"}
            value: 1
          - labels: ALERTS{alertname="MangroveQuorumsFail", alertstate="firing", severity="ticket", job="mangrove", type="undecided"}
            value: 1

  - name: alerts with the severity ticket
    interval: 4m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x200
      - series: process_start_time_seconds{job="mangrove", instance="n1"}
        values: 1x170 2 3 4 5
      - series: mangrove_repair_failures_total{job="mangrove", instance="n1", reason="timed_out"}
        values: 0+10x200
      - series: mangrove_records_damaged_total{job="mangrove", instance="n1"}
        values: 0x49 2x150
      - series: mangrove_oldest_unverified_age_seconds{job="mangrove", instance="n1"}
        values: 300000x200
      - series: mangrove_watermark_waits_seconds{job="mangrove", instance="n1", member="n3"}
        values: 90000x200
      - series: mangrove_watermark_waits_seconds{job="mangrove", instance="n2", member="n3"}
        values: 90001x200
      - series: mangrove_quarantine_bytes{job="mangrove", instance="n1"}
        values: 7x200
      - series: mangrove_member_clock_ahead_seconds{job="mangrove", instance="n1", member="n2"}
        values: 0+7x200
      - series: process_open_fds{job="mangrove", instance="n1"}
        values: 1000x200
      - series: process_max_fds{job="mangrove", instance="n1"}
        values: 1024x200
      - series: mangrove_certificate_expiry_timestamp_seconds{job="mangrove", instance="n1", shown_to="clients"}
        values: 600000x200
      - series: mangrove_certificate_expiry_timestamp_seconds{job="mangrove", instance="n2", shown_to="clients"}
        values: 700000x200
      - series: mangrove_token_expiry_timestamp_seconds{job="mangrove", instance="n1", token="web"}
        values: 600000x200
      - series: mangrove_token_expiry_timestamp_seconds{job="mangrove", instance="n2", token="web"}
        values: 600000x200
      - series: mangrove_token_expiry_timestamp_seconds{job="mangrove", instance="n1", token="rotated"}
        values: 600000x200
      - series: mangrove_token_expiry_timestamp_seconds{job="mangrove", instance="n2", token="rotated"}
        values: 700000x200
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 700m
        exp_samples:
          - {labels: '{alertname="MangroveRestarts", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveRepairFails", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveRecordsDamaged", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveScrubLate", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveDeletesWait", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveValuesAside", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveClocksDiffer", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveFilesRunOut", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveCertificateExpires", severity="ticket"}', value: 1}
          - {labels: '{alertname="MangroveTokenExpires", severity="ticket"}', value: 1}
    alert_rule_test:
      - alertname: MangroveDeletesWait
        eval_time: 700m
        exp_alerts:
          - exp_labels:
              severity: ticket
              job: mangrove
              member: n3
            exp_annotations:
              summary: Tombstone collection has been blocked by n3 for 1d 1h 0m 1s.
              description: Tombstones use space on every node until that member has received them or is removed.
              runbook: docs/operate/runbook.md#mangrovedeleteswait

  - name: a few followers of a large fleet are starting, and later a whole branch is stale
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_fleet_followers{job="mangrove", instance="n1"}
        values: 1000x70
      - series: mangrove_fleet_followers_fresher_than{job="mangrove", instance="n1", seconds="5"}
        values: 900x70
      - series: mangrove_fleet_followers_fresher_than{job="mangrove", instance="n1", seconds="60"}
        values: 995x30 940x39
      - series: mangrove_fleet_followers{job="mangrove-b", instance="b1"}
        values: 0x70
      - series: mangrove_fleet_followers_fresher_than{job="mangrove-b", instance="b1", seconds="60"}
        values: 0x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFleetStale", alertstate="firing", severity="ticket", job="mangrove"}
            value: 1

  - name: one member is cut off and misses followers, and later all members miss one
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_fleet_followers_missing{job="mangrove", instance="n1"}
        values: 0x30 1x39
      - series: mangrove_fleet_followers_disconnected{job="mangrove", instance="n1"}
        values: 0x70
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x70
      - series: mangrove_fleet_followers_missing{job="mangrove", instance="n2"}
        values: 500x30 1x39
      - series: mangrove_fleet_followers_disconnected{job="mangrove", instance="n2"}
        values: 0x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFollowersMissing", alertstate="firing", severity="ticket", job="mangrove"}
            value: 1

  - name: an agent that keeps failing is reported, but not the last report of one that has moved
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x60
      - series: mangrove_bundle_agents{job="mangrove", instance="n1", bundle="web", state="failed"}
        values: 1x11 0x18 1x30
      - series: mangrove_bundle_agents{job="mangrove", instance="n1", bundle="web", state="silent"}
        values: 0x11 1x49
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - labels: ALERTS{alertname="MangroveBundleAgentsFailing", alertstate="firing", severity="ticket", job="mangrove", bundle="web"}
            value: 1

  - name: silent agents are reported once no other agent is left
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x60
      - series: mangrove_bundle_agents{job="mangrove", instance="n1", bundle="web", state="healthy"}
        values: 1x30 0x29
      - series: mangrove_bundle_agents{job="mangrove", instance="n1", bundle="web", state="silent"}
        values: 1x30 2x29
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 55m
        exp_samples:
          - labels: ALERTS{alertname="MangroveBundleAgentsSilent", alertstate="firing", severity="ticket", job="mangrove", bundle="web"}
            value: 1

  - name: occasional refusals are normal, but one follower that keeps retrying is not
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_follower_refusals_total{job="mangrove", instance="n1", reason="not-better"}
        values: 0+60x70
      - series: mangrove_follower_refusals_total{job="mangrove", instance="n1", reason="watermark"}
        values: 0+1x70
      - series: mangrove_follower_refusals_total{job="mangrove", instance="n1", reason="token"}
        values: 0x30 6+6x39
      - series: mangrove_follower_refusals_total{job="mangrove", instance="n1", reason="scope"}
        values: 0x30 6+6x39
      - series: mangrove_follower_refusals_total{job="mangrove", instance="n1", reason="full"}
        values: 0x9 500x20 506+6x39
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFollowersRefused", alertstate="firing", severity="ticket", job="mangrove", reason="token"}
            value: 1
          - labels: ALERTS{alertname="MangroveFollowersRefused", alertstate="firing", severity="ticket", job="mangrove", reason="scope"}
            value: 1
          - labels: ALERTS{alertname="MangroveFollowerSlotsFull", alertstate="firing", severity="ticket", job="mangrove"}
            value: 1

  - name: one follower is blocked for changing reasons, one is stale, one is empty and one is offline
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x70
      - series: mangrove_upstream_blocked{job="followers", instance="f1", reason="unreachable"}
        values: 0x9 1x3 0x56
      - series: mangrove_upstream_blocked{job="followers", instance="f1", reason="token"}
        values: 0x13 1x56
      - series: mangrove_staleness_seconds{job="followers", instance="f1"}
        values: 2x8 60+60x61
      - series: mangrove_upstream_blocked{job="followers", instance="f2", reason="token"}
        values: 0x70
      - series: mangrove_staleness_seconds{job="followers", instance="f2"}
        values: 2x19 60+60x50
      - series: mangrove_is_follower{job="followers", instance="f3"}
        values: 1x70
      - series: mangrove_serving{job="followers", instance="f3"}
        values: 0x7 1x62
      - series: up{job="followers", instance="f4"}
        values: 0x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFollowerBlocked", alertstate="firing", severity="ticket", job="followers", instance="f1"}
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - labels: ALERTS{alertname="MangroveFollowerBlocked", alertstate="firing", severity="ticket", job="followers", instance="f1"}
            value: 1
          - labels: ALERTS{alertname="MangroveFollowerStale", alertstate="firing", severity="ticket", job="followers", instance="f2"}
            value: 1

  - name: followers in the members' job neither look like a partition nor hide an outage of the members
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x30 0x39
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 1x30 0x39
      - series: mangrove_members{job="mangrove", instance="n1", state="alive"}
        values: 2x70
      - series: mangrove_members{job="mangrove", instance="n1", state="down"}
        values: 1x70
      - series: mangrove_is_follower{job="mangrove", instance="n1"}
        values: 0x70
      - series: mangrove_is_follower{job="mangrove", instance="f1"}
        values: 1x70
      - series: mangrove_serving{job="mangrove", instance="f1"}
        values: 1x70
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNobodyServes", alertstate="firing", severity="page", job="mangrove"}
            value: 1

  - name: the chart's followers neither count as members nor hide that the members' pods are gone
    interval: 1m
    input_series:
      - series: up{job="mangrove/shop/store", instance="n1"}
        values: 1x20 stale
      - series: mangrove_serving{job="mangrove/shop/store", instance="n1"}
        values: 1x20 stale
      - series: mangrove_serving{job="followers/shop/store", instance="f1"}
        values: 1x40
      - series: mangrove_is_follower{job="followers/shop/store", instance="f1"}
        values: 1x40
      - series: up{job="followers/shop/store", instance="f2"}
        values: 0x40
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples:
          - labels: ALERTS{alertname="MangroveNobodyServes", alertstate="firing", severity="page"}
            value: 1

  - name: a follower keeps restarting, and runs out of files
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove/shop/store", instance="n1"}
        values: 1x20
      - series: process_start_time_seconds{job="followers/shop/store", instance="f1"}
        values: 0+60x20
      - series: process_open_fds{job="followers/shop/store", instance="f1"}
        values: 1000x20
      - series: process_max_fds{job="followers/shop/store", instance="f1"}
        values: 1024x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="MangroveRestarts", alertstate="firing", severity="ticket", job="followers/shop/store", instance="f1"}
            value: 1
          - labels: ALERTS{alertname="MangroveFilesRunOut", alertstate="firing", severity="ticket", job="followers/shop/store", instance="f1"}
            value: 1

  - name: a few Redis commands and PATCH requests are slow, and later all of them
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x40
      - series: mangrove_redis_pipeline_duration_seconds_bucket{job="mangrove", instance="n1", le="1"}
        values: 0+599x20 11980x19
      - series: mangrove_redis_pipeline_duration_seconds_bucket{job="mangrove", instance="n1", le="5"}
        values: 0+600x40
      - series: mangrove_redis_pipeline_duration_seconds_bucket{job="mangrove", instance="n1", le="+Inf"}
        values: 0+600x40
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="patch", le="1"}
        values: 0+599x20 11980x19
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="patch", le="5"}
        values: 0+600x40
      - series: mangrove_http_request_duration_seconds_bucket{job="mangrove", instance="n1", call="patch", le="+Inf"}
        values: 0+600x40
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: ALERTS{alertname="MangroveRedisSlow", alertstate="firing", severity="page", job="mangrove", instance="n1"}
            value: 1
          - labels: ALERTS{alertname="MangroveRequestsSlow", alertstate="firing", severity="page", job="mangrove", instance="n1", call="patch"}
            value: 1

  - name: Redis clients make mistakes, and later the node fails a tenth of their commands
    interval: 1m
    input_series:
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x40
      - series: mangrove_redis_commands_total{job="mangrove", instance="n1", command="get"}
        values: 0+900x40
      - series: mangrove_redis_commands_total{job="mangrove", instance="n1", command="set"}
        values: 0+100x40
      - series: mangrove_redis_errors_total{job="mangrove", instance="n1", prefix="ERR"}
        values: 0+300x40
      - series: mangrove_redis_server_errors_total{job="mangrove", instance="n1"}
        values: 0+10x20 300+100x19
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 35m
        exp_samples:
          - labels: ALERTS{alertname="MangroveRedisFails", alertstate="firing", severity="page", job="mangrove"}
            value: 1

  # Tests the query of the dashboard panel "Nodes not serving", with the job name in place of `$job`.
  - name: nodes that are not serving are counted, even if no node can be scraped
    interval: 1m
    input_series:
      - series: up{job="mangrove", instance="n1"}
        values: 1x20 0x40
      - series: up{job="mangrove", instance="n2"}
        values: 1x20 0x40
      - series: mangrove_serving{job="mangrove", instance="n1"}
        values: 1x20 _x40
      - series: mangrove_serving{job="mangrove", instance="n2"}
        values: 0x20 _x40
    promql_expr_test:
      - expr: &panel >-
          (sum(1 - mangrove_serving{job="mangrove"}) or vector(0)) + (count(up{job="mangrove"} == 0) or vector(0))
        eval_time: 10m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: *panel
        eval_time: 40m
        exp_samples: [{labels: "{}", value: 2}]

  - name: a quota is nearly full at one member
    interval: 1m
    input_series:
      - series: mangrove_quota_usage_bytes{job="mangrove", instance="n1", prefix="team-a/"}
        values: 950x20
      - series: mangrove_quota_limit_bytes{job="mangrove", instance="n1", prefix="team-a/"}
        values: 1000x20
      - series: mangrove_quota_usage_bytes{job="mangrove", instance="n2", prefix="team-a/"}
        values: 100x20
      - series: mangrove_quota_limit_bytes{job="mangrove", instance="n2", prefix="team-a/"}
        values: 1000x20
      - series: mangrove_quota_usage_bytes{job="mangrove", instance="n1", prefix="team-b/"}
        values: 890x20
      - series: mangrove_quota_limit_bytes{job="mangrove", instance="n1", prefix="team-b/"}
        values: 1000x20
      - series: mangrove_quota_usage_bytes{job="mangrove", instance="n1", prefix="closed/"}
        values: 500x20
      - series: mangrove_quota_limit_bytes{job="mangrove", instance="n1", prefix="closed/"}
        values: 0x20
    alert_rule_test:
      - alertname: MangroveQuotaNearlyFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: ticket, job: mangrove, prefix: team-a/}
            exp_annotations:
              summary: The prefix 'team-a/' uses 95% of its quota.
              description: At the limit, members refuse new keys and larger values under it. Delete keys, or raise the limit with `mangrove quota set`.
              runbook: docs/operate/runbook.md#mangrovequotanearlyfull

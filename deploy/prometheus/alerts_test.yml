# Unit tests of alerts.yml: promtool test rules alerts_test.yml
# Each test lists all alerts that fire at the given times. Series have one value per minute.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster raises no alert
    interval: 1m
    input_series:
      - &registry_up { series: palm_registry_up, values: 1x60 }
      - { series: 'palm_instances{server="s",state="working"}', values: 2x60 }
      - { series: 'palm_instances{server="s",state="stuck"}', values: 0x60 }
      - { series: 'palm_backlog_messages{server="s"}', values: 90000-1000x60 }
      - { series: 'palm_messages_total{server="s",function="f"}', values: 0+1000x60 }
      - { series: 'palm_messages_failed_total{server="s",function="f"}', values: 0+10x60 }
      - { series: 'palm_messages_retried_total{server="s",function="f"}', values: 0+10x60 }
      - { series: 'palm_messages_delivered_total{route="s.f"}', values: 0+990x60 }
      - { series: 'palm_messages_expired_total{route="s.f"}', values: 0+5x60 }
      - { series: 'palm_messages_dead_lettered_total{route="s.f"}', values: 0x60 }
      - { series: 'palm_job_stalled_seconds{route="s.f"}', values: 20x60 }
      - { series: 'palm_registry_size_bytes', values: 100x60 }
      - { series: 'palm_registry_quota_bytes', values: 1000x60 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: []

  - name: the gateway stops answering
    interval: 1m
    input_series:
      - { series: palm_registry_up, values: 1x4 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="PalmGatewayDown"}', value: 1 }

  - name: the registry is unavailable
    interval: 1m
    input_series:
      - { series: palm_registry_up, values: 1 1 0x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="PalmRegistryDown"}', value: 1 }

  - name: a server loses its last instance, and later messages wait for it
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_instances{server="s",state="idle"}', values: 1x2 0x20 }
      - { series: 'palm_backlog_messages{server="s"}', values: 0x9 40x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="PalmServerLost"}', value: 1 }
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="PalmServerDown"}', value: 1 }
          - { labels: '{alertname="PalmServerLost"}', value: 1 }

  - name: one of two instances is stuck
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_instances{server="s",state="working"}', values: 1x10 }
      - { series: 'palm_instances{server="s",state="stuck"}', values: 1x10 }
      - { series: 'palm_backlog_messages{server="s"}', values: 40x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="PalmInstanceNotWorking"}', value: 1 }

  - name: a tenth of the messages fail
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_messages_total{server="s",function="f"}', values: 0+100x20 }
      - { series: 'palm_messages_failed_total{server="s",function="f"}', values: 0+10x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="PalmFunctionFailing"}', value: 1 }

  - name: a function retries and nothing ends
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_messages_total{server="s",function="f"}', values: 50x20 }
      - { series: 'palm_messages_retried_total{server="s",function="f"}', values: 0+1x20 }
      - { series: 'palm_job_stalled_seconds{route="s.f"}', values: 0+60x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="PalmFunctionRetrying"}', value: 1 }
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PalmFunctionRetrying"}', value: 1 }
          - { labels: '{alertname="PalmJobStalled"}', value: 1 }

  - name: every message expires
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_messages_delivered_total{route="s.f"}', values: 50x20 }
      - { series: 'palm_messages_expired_total{route="s.f"}', values: 0+100x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="PalmMessagesExpiring"}', value: 1 }

  - name: a known route has one dead letter
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_messages_dead_lettered_total{route="s.f"}', values: 0x20 1x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - { labels: '{alertname="PalmDeadLetters"}', value: 1 }
      - expr: *firing
        eval_time: 45m
        exp_samples: []

  - name: a new route's first message becomes a dead letter
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_messages_dead_lettered_total{route="s.f -> t.g"}', values: _x20 1x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - { labels: '{alertname="PalmDeadLetters"}', value: 1 }
      - expr: *firing
        eval_time: 45m
        exp_samples: []

  - name: the backlog keeps growing
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_backlog_messages{server="s"}', values: 2000+100x60 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="PalmBacklogGrowing"}', value: 1 }

  - name: etcd fills up
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_registry_size_bytes', values: 700+10x30 }
      - { series: 'palm_registry_quota_bytes', values: 1000x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PalmRegistryNearlyFull"}', value: 1 }

  - name: tasks end with application errors
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_tasks{server="s",state="failed"}', values: 0+1x20 }
      - { series: 'palm_task_last_failure_timestamp_seconds{server="s"}', values: 0x20 }
    alert_rule_test:
      - { eval_time: 10m, alertname: PalmTasksFailed, exp_alerts: [] }

  - name: a task fails, then the dispatcher dies, then the journal
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_tasks{server="s",state="failed"}', values: 0x4 1x55 }
      - { series: 'palm_task_last_failure_timestamp_seconds{server="s"}', values: 0x4 300x55 }
      - { series: 'palm_tasks{server="s",state="waiting"}', values: 5x34 0x25 }
      - { series: 'palm_task_dispatchers{server="s"}', values: 1x24 0x35 }
      - { series: palm_journal_up, values: 1x39 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="PalmTasksFailed"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="PalmTasksHaveNoDispatcher"}', value: 1 }
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="PalmJournalDown"}', value: 1 }

  - name: a queue of tasks is stuck, unlike a long one that moves and one with a brief delay
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_task_oldest_wait_seconds{server="stuck"}', values: 0+60x20 0x20 }
      - { series: 'palm_task_oldest_wait_seconds{server="busy"}', values: 40x40 }
      - { series: 'palm_task_oldest_wait_seconds{server="brief"}', values: 0x7 900 0x30 }
    promql_expr_test:
      - expr: &firing_servers count by (alertname, server) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []
      - expr: *firing_servers
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="PalmTasksWaitTooLong",server="stuck"}', value: 1 }
      - expr: *firing_servers
        eval_time: 22m
        exp_samples: []

  - name: workers cannot claim tasks for changing causes
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_task_workers_failing{server="s",cause=""}', values: 0x60 }
      - { series: 'palm_task_workers_failing{server="s",cause="locked"}', values: _x10 1 1 stale }
      - { series: 'palm_task_workers_failing{server="s",cause="full"}', values: _x12 1x8 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="PalmTaskWorkersFailing"}', value: 1 }
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: a watermark stalls or never appears, unlike those of a stream that catches up and of a quiet one
    interval: 1m
    input_series:
      - *registry_up
      - { series: 'palm_stream_pending{name="stalls",stage="s.f",position="0"}', values: 1x60 }
      - { series: 'palm_stream_watermark_seconds{name="stalls",stage="s.f",position="0"}', values: 0+60x10 600x29 3000+60x20 }
      - { series: 'palm_stream_pending{name="never",stage="s.f",position="0"}', values: 0x19 1x40 }
      - { series: 'palm_stream_pending{name="catches up",stage="s.f",position="0"}', values: 1x60 }
      - { series: 'palm_stream_watermark_seconds{name="catches up",stage="s.f",position="0"}', values: -90000+600x60 }
      - { series: 'palm_stream_pending{name="quiet",stage="s.f",position="0"}', values: 0x60 }
      - { series: 'palm_stream_watermark_seconds{name="quiet",stage="s.f",position="0"}', values: 60x60 }
    promql_expr_test:
      - expr: &firing_streams count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: *firing_streams
        eval_time: 32m
        exp_samples:
          - { labels: '{alertname="PalmWatermarkStalled",name="stalls"}', value: 1 }
      - expr: *firing_streams
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="PalmWatermarkStalled",name="never"}', value: 1 }

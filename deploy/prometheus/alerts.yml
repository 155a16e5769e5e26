# Alert rules for a PALM cluster. After changing them, run: promtool test rules alerts_test.yml
#
# Every gateway reports the whole cluster, so the rules combine gateways with `max`, never with `sum`.
groups:
  - name: palm
    rules:
      - alert: PalmGatewayDown
        expr: absent(palm_registry_up)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No PALM gateway answers, so no other PALM alert can fire.
          description: Check that `palm gateway` is running and that Prometheus has its read token.

      - alert: PalmRegistryDown
        expr: max(palm_registry_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The gateway cannot read etcd.
          description: Connected servers and clients keep working, but new ones cannot start. Check etcd.

      - alert: PalmServerDown
        expr: |
          max by (server) (palm_instances{state=~"idle|working|busy"}) == 0
          and max by (server) (max_over_time(palm_backlog_messages[1m])) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Messages are waiting for server {{ $labels.server }}, which has no working instance.
          description: Read the log of its last instance, and start it again.

      # Remove this rule, or exclude the server, if you scale a server to zero.
      - alert: PalmServerLost
        expr: |
          max by (server) (palm_instances) == 0
          and max by (server) (max_over_time(palm_instances[1h])) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.server }} has lost its last instance.
          description: Start it again, unless it was stopped on purpose.

      - alert: PalmInstanceNotWorking
        expr: max by (server, state) (palm_instances{state!~"idle|working|busy|draining"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: An instance of {{ $labels.server }} is in state "{{ $labels.state }}".
          description: "`palm ps` shows which instance it is, and why."

      - alert: PalmFunctionFailing
        expr: |
          max by (server, function) (rate(palm_messages_failed_total[5m]))
          / max by (server, function) (rate(palm_messages_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.server }}.{{ $labels.function }} fails for {{ $value | humanizePercentage }} of its messages."
          description: The dashboard shows the latest traceback.

      - alert: PalmFunctionRetrying
        expr: |
          max by (server, function) (rate(palm_messages_retried_total[5m]))
          > 0.2 * max by (server, function) (rate(palm_messages_total[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.server }}.{{ $labels.function }} keeps retrying."
          description: Check the service that it depends on. `palm why` names the error.

      - alert: PalmMessagesExpiring
        expr: |
          max by (route) (rate(palm_messages_expired_total[5m]))
          > 0.05 * max by (route) (rate(palm_messages_delivered_total[5m]))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Messages to {{ $labels.route }} are missing their deadline.
          description: Add instances of the bottleneck that the dashboard marks, or send less.

      # The second line covers a route whose first message is a dead letter: `increase` misses a counter that starts at 1.
      - alert: PalmDeadLetters
        expr: |
          max by (route) (increase(palm_messages_dead_lettered_total[15m])) > 0
          or max by (route) (palm_messages_dead_lettered_total > 0 unless palm_messages_dead_lettered_total offset 15m)
        labels: { severity: warning }
        annotations:
          summary: Messages to {{ $labels.route }} have become dead letters.
          description: Run `palm dlq` on the machine that sent them, or `palm jobs failures` for a named job.

      - alert: PalmJobStalled
        expr: max by (route) (palm_job_stalled_seconds) > 600
        labels: { severity: warning }
        annotations:
          summary: A job to {{ $labels.route }} has made no progress for {{ $value | humanizeDuration }}.
          description: "`palm why` shows the cause."

      # A stream that is catching up does not fire, nor does a quiet one whose windows have all closed. One that has no
      # watermark yet does. Exclude the jobs that you stop on purpose, and those that read files for longer than this.
      - alert: PalmWatermarkStalled
        expr: |
          max by (name, stage, position) (palm_stream_pending) == 1
          unless max by (name, stage, position) (changes(palm_stream_watermark_seconds[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The watermark of {{ $labels.stage }} in the job {{ $labels.name }} has stalled, and results are waiting for it.
          description: "`palm jobs show` gives the job's owner, and the source or partition that holds the watermark back."

      - alert: PalmBacklogGrowing
        expr: max by (server) (palm_backlog_messages > 1000 and deriv(palm_backlog_messages[10m]) > 0)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The backlog of server {{ $labels.server }} has been growing for half an hour.
          description: Add instances of the bottleneck that the dashboard marks.

      - alert: PalmRegistryNearlyFull
        expr: max(palm_registry_size_bytes / (palm_registry_quota_bytes > 0)) > 0.8
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: etcd has used {{ $value | humanizePercentage }} of its storage quota.
          description: A full etcd stops new servers and clients from starting. Compact and defragment it.

      - alert: PalmJournalDown
        expr: max(palm_journal_up) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No gateway can read the journal.
          description: Tasks and named jobs cannot continue until its database is back.

      - alert: PalmTasksHaveNoDispatcher
        expr: max by (server) (palm_tasks{state="waiting"}) > 0 and max by (server) (palm_task_dispatchers) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Tasks of server {{ $labels.server }} are waiting, and no process dispatches them.
          description: Start the server with `palm run --journal`.

      # Raise the threshold for a server whose tasks you enqueue in bulk, and that may take longer to work through them.
      - alert: PalmTasksWaitTooLong
        expr: max by (server) (palm_task_oldest_wait_seconds) > 300
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A due task of server {{ $labels.server }} has been waiting for {{ $value | humanizeDuration }}.
          description: >-
            The dashboard shows whether the server has lost instances. `palm tasks ls --state running` shows what
            occupies the others, and `palm why` any other cause.

      # Without `cause` in the condition, the alert also fires if the cause keeps changing.
      - alert: PalmTaskWorkersFailing
        expr: max by (server) (palm_task_workers_failing) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Instances of server {{ $labels.server }} cannot claim tasks.
          description: "`palm why` shows the cause, as does the label `cause` of palm_task_workers_failing."

      # The second line covers a server's first scrape.
      # Application errors count in palm_tasks, but do not move the timestamp.
      - alert: PalmTasksFailed
        expr: |
          max by (server) (palm_task_last_failure_timestamp_seconds > min_over_time(palm_task_last_failure_timestamp_seconds[15m]))
          or max by (server) (abs(time() - (palm_task_last_failure_timestamp_seconds > 0)) < 900)
        labels: { severity: warning }
        annotations:
          summary: Tasks of server {{ $labels.server }} have failed.
          description: "`palm tasks errors` shows their causes, and `palm tasks ls --state failed` lists them."

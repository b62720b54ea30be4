# Prometheus alert rules. Severity `page` needs action now; `ticket` can wait for working hours. Each alert has a section
# in docs/production/runbook.md. Every node reports the same installation-wide gauges, so combine those with `max`.
groups:
  - name: orbit-needs-a-person
    rules:
      - alert: OrbitUnknownTasks
        expr: 'max(orbit_needs_person{kind="unknown_tasks"}) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} tasks have an unknown outcome'
          description: 'A worker was lost while running a task that is not safe to repeat. Reconcile the task.'
          runbook: docs/production/runbook.md#orbitunknowntasks
      - alert: OrbitUnknownOperations
        expr: 'max(orbit_needs_person{kind="unknown_operations"}) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} operations have an unknown outcome'
          description: 'The response from the upstream service was lost. Orbit does not send the operation again.'
          runbook: docs/production/runbook.md#orbitunknownoperations
      - alert: OrbitHaltedSequences
        expr: 'max(orbit_needs_person{kind="halted_sequences"}) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} sequences are halted'
          description: 'A task failed, and the later tasks of its sequence wait until it is replayed or dismissed.'
          runbook: docs/production/runbook.md#orbithaltedsequences
      - alert: OrbitDeadLetters
        expr: 'max(orbit_needs_person{kind="dead_letters"}) > 0'
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} dead letters need attention'
          description: 'Tasks failed permanently and have not been replayed or dismissed.'
          runbook: docs/production/runbook.md#orbitdeadletters
      - alert: OrbitStoppedWorkflows
        expr: 'max(orbit_needs_person{kind="stopped_workflows"}) > 0'
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} workflows were canceled halfway'
          description: 'They completed a once-only or atomic step, and have not been replayed or dismissed.'
          runbook: docs/production/runbook.md#orbitstoppedworkflows
      - alert: OrbitSilentNodes
        expr: 'max(orbit_needs_person{kind="silent_nodes"}) > 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} nodes are not responding'
          description: 'They stopped sending heartbeats without shutting down.'
          runbook: docs/production/runbook.md#orbitsilentnodes
      - alert: OrbitSilentWorkers
        expr: 'max(orbit_needs_person{kind="silent_workers"}) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} worker sessions are stale'
          description: 'They are recorded as connected to a node that is not responding.'
          runbook: docs/production/runbook.md#orbitsilentworkers
      - alert: OrbitWebhooksFail
        expr: 'max(orbit_needs_person{kind="failing_webhooks"}) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} webhooks are failing'
          description: 'Their receivers are not accepting deliveries. A webhook is paused after three days of failures.'
          runbook: docs/production/runbook.md#orbitwebhooksfail
  - name: orbit-work
    rules:
      - alert: OrbitStarving
        expr: 'max by (application, namespace, queue) (orbit_starving) > 0'
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: 'Tasks are starving in {{ $labels.application }} / {{ $labels.namespace }} / {{ $labels.queue }}'
          description: 'The oldest task of a priority has waited longer than ORBIT_STARVATION_ALERT_MS.'
          runbook: docs/production/runbook.md#orbitstarving
      # A queue that is busy with long tasks starts none either, so running tasks excuse it while other queues work.
      - alert: OrbitWorkStandsStill
        expr: |-
          max by (application, namespace, queue) (orbit_starving) > 0
          unless max by (application, namespace, queue) (orbit_queue_paused) > 0
          unless sum by (application, namespace, queue) (increase(orbit_task_wait_seconds_count[10m])) > 0
          unless (
            max by (application, namespace, queue) (max_over_time(orbit_queue_running[2m])) > 0
            and on () sum(increase(orbit_attempts_started_total[10m])) > 0
          )
        for: 2m
        labels: {severity: page}
        annotations:
          summary: 'No task is starting in {{ $labels.application }} / {{ $labels.namespace }} / {{ $labels.queue }}'
          description: 'The queue is not paused and has starving tasks, and none has started for ten minutes.'
          runbook: docs/production/runbook.md#orbitworkstandsstill
      - alert: OrbitWaitsLong
        expr: |-
          histogram_quantile(0.95, sum by (application, namespace, queue, le) (rate(orbit_task_wait_seconds_bucket[15m]))) > 300
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: 'Tasks wait long in {{ $labels.application }} / {{ $labels.namespace }} / {{ $labels.queue }}'
          description: 'The p95 of the time from when a task is due until it starts is above five minutes.'
          runbook: docs/production/runbook.md#orbitwaitslong
      - alert: OrbitTasksFail
        expr: |-
          (sum by (application, namespace, queue, handler) (increase(orbit_tasks_ended_total{state="FAILED"}[15m])) >= 5)
          / sum by (application, namespace, queue, handler) (increase(orbit_tasks_ended_total{state=~"SUCCEEDED|FAILED"}[15m]))
          > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.handler }} keeps failing in {{ $labels.application }} / {{ $labels.namespace }} / {{ $labels.queue }}'
          description: '{{ $value | humanizePercentage }} of its tasks failed permanently in the last 15 minutes.'
          runbook: docs/production/runbook.md#orbittasksfail
      - alert: OrbitQueuesRefuse
        expr: 'sum by (code) (increase(orbit_tasks_rejected_total{code=~"QUEUE_FULL|APPLICATION_FULL"}[10m])) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'New tasks are being rejected with {{ $labels.code }}'
          description: 'A queue or an application has reached its limit of unfinished tasks.'
          runbook: docs/production/runbook.md#orbitqueuesrefuse
      - alert: OrbitLeasesLost
        expr: 'sum(increase(orbit_leases_lost_total[10m])) > 5'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} leases expired in ten minutes'
          description: 'Workers are crashing or losing their connection while they run tasks.'
          runbook: docs/production/runbook.md#orbitleaseslost
  - name: orbit-nodes
    rules:
      - alert: OrbitNodeDown
        expr: 'up{job="orbit"} == 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} is not responding'
          description: 'Prometheus cannot scrape its /metrics endpoint.'
          runbook: docs/production/runbook.md#orbitnodedown
      # The window is shorter than `for`, so that the 503 responses of one graceful restart cannot fire this alert.
      - alert: OrbitServerErrors
        expr: 'sum(rate(orbit_http_request_seconds_count{status_class="5xx"}[2m])) / sum(rate(orbit_http_request_seconds_count[2m])) > 0.02'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value | humanizePercentage }} of HTTP responses are 5xx'
          description: 'Client requests are failing.'
          runbook: docs/production/runbook.md#orbitservererrors
      - alert: OrbitPoolSaturated
        expr: 'max by (instance, pool) (orbit_pool_saturation) >= 1'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Thread pool {{ $labels.pool }} on {{ $labels.instance }} is saturated'
          description: 'All threads are busy. At a value of 2, requests are rejected.'
          runbook: docs/production/runbook.md#orbitpoolsaturated
      # The window is shorter than `for`, so that a database failover cannot fire this alert after it has ended.
      - alert: OrbitMaintenanceFails
        expr: 'sum by (loop) (increase(orbit_maintenance_errors_total[3m])) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'Maintenance loop {{ $labels.loop }} keeps failing'
          description: 'Background work, such as expiring leases or firing plans, may be late.'
          runbook: docs/production/runbook.md#orbitmaintenancefails
      - alert: OrbitLate
        expr: 'max(orbit_needs_person_oldest_seconds{kind="late_applications"}) > 60'
        for: 1m
        labels: {severity: page}
        annotations:
          summary: 'Scheduled work is {{ $value | humanizeDuration }} overdue'
          description: 'A due task, an expired lease or deadline, or a plan has not been processed.'
          runbook: docs/production/runbook.md#orbitlate
      - alert: OrbitDueWorkFails
        expr: 'sum by (kind) (increase(orbit_due_failures_total[20m])) > 2'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'A scheduled state change keeps failing: {{ $labels.kind }}'
          description: 'One task, application, resource key, queue or plan is affected. Other work continues.'
          runbook: docs/production/runbook.md#orbitdueworkfails
      - alert: OrbitNobodyMaintains
        expr: 'time() - max(orbit_observation_timestamp_seconds) > 300 or absent(orbit_observation_timestamp_seconds)'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'No maintenance process is active'
          description: 'No process with the maintenance role has been active for five minutes. Leases do not expire and plans do not fire.'
          runbook: docs/production/runbook.md#orbitnobodymaintains
  - name: orbit-database
    rules:
      - alert: OrbitDatabaseUnreadable
        expr: 'min by (instance) (orbit_observation_readable) == 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} cannot read the database'
          description: 'The node is running, but its database queries fail.'
          runbook: docs/production/runbook.md#orbitdatabaseunreadable
      - alert: OrbitDatabaseRetries
        expr: 'sum by (code) (rate(orbit_database_retries_total[10m])) > 5'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanize }} retries per second with code {{ $labels.code }}'
          description: 'Transactions are being retried because of lock contention or broken connections.'
          runbook: docs/production/runbook.md#orbitdatabaseretries
      - alert: OrbitOldSnapshot
        expr: 'max(orbit_needs_person_oldest_seconds{kind="old_snapshots"}) > 900'
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: 'A database snapshot has been held for {{ $value | humanizeDuration }}'
          description: 'PostgreSQL cannot remove old rows, so tasks start more and more slowly.'
          runbook: docs/production/runbook.md#orbitoldsnapshot
      - alert: OrbitCommitOutcomesUnknown
        expr: 'sum(increase(orbit_commit_outcomes_unknown_total[10m])) > 0'
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} commits were not acknowledged'
          description: 'Database connections broke during commits.'
          runbook: docs/production/runbook.md#orbitcommitoutcomesunknown
      - alert: OrbitCountersDrift
        expr: 'max by (counter) (orbit_counter_drift) > 0'
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: 'The counter {{ $labels.counter }} is off by {{ $value }}'
          description: 'The counters of a queue or an application do not match its tasks.'
          runbook: docs/production/runbook.md#orbitcountersdrift
      - alert: OrbitCheckFaults
        expr: 'max(orbit_check_faults) > 0'
        for: 0m
        labels: {severity: page}
        annotations:
          summary: 'orbit_check found {{ $value }} faults'
          description: 'The latest consistency check found inconsistent data.'
          runbook: docs/production/runbook.md#orbitcheckfaults

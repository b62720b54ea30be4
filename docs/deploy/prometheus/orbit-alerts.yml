# Alert rules for Prometheus. `page`: somebody must act now; `ticket`: in working hours. Each runbook is a section of
# docs/production/runbook.md. What a look at the whole system shows is the same on every node: `max`, never `sum` over nodes.
groups:
  - name: orbit-needs-a-person
    rules:
      - alert: OrbitUnknownTasks
        expr: 'max(orbit_needs_person{kind="unknown_tasks"}) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} tasks have an unknown outcome'
          description: 'A worker was lost while it ran work that must not be repeated. Orbit waits for a decision.'
          runbook: docs/production/runbook.md#orbitunknowntasks
      - alert: OrbitUnknownOperations
        expr: 'max(orbit_needs_person{kind="unknown_operations"}) > 0'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} operations have an unknown outcome'
          description: 'The upstream''s answer was lost. It is never asked twice.'
          runbook: docs/production/runbook.md#orbitunknownoperations
      - alert: OrbitDeadLetters
        expr: 'max(orbit_needs_person{kind="dead_letters"}) > 0'
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} dead letters wait'
          description: 'Tasks failed for good and were neither replayed nor dismissed.'
          runbook: docs/production/runbook.md#orbitdeadletters
      - alert: OrbitSilentNodes
        expr: 'max(orbit_needs_person{kind="silent_nodes"}) > 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} nodes are silent'
          description: 'They said no good-bye and give no heartbeat.'
          runbook: docs/production/runbook.md#orbitsilentnodes
      - alert: OrbitSilentWorkers
        expr: 'max(orbit_needs_person{kind="silent_workers"}) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} worker sessions are silent'
          description: 'They count as connected, but their node gives no sign.'
          runbook: docs/production/runbook.md#orbitsilentworkers
      - alert: OrbitWebhooksFail
        expr: 'max(orbit_needs_person{kind="failing_webhooks"}) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Nobody answers {{ $value }} webhooks'
          description: 'Their receivers do not hear which tasks ended. After three days of that a webhook is paused.'
          runbook: docs/production/runbook.md#orbitwebhooksfail
  - name: orbit-work
    rules:
      - alert: OrbitStarving
        expr: 'max(orbit_starving_tiers) > 0'
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} priorities starve'
          description: 'Their oldest task waits longer than ORBIT_STARVATION_ALERT_MS.'
          runbook: docs/production/runbook.md#orbitstarving
      - alert: OrbitWorkStandsStill
        expr: |-
          sum(
            max by (application, namespace, queue, priority) (orbit_backlog_tasks)
            * on (application, namespace, queue) group_left ()
            (1 - max by (application, namespace, queue) (orbit_queue_paused))
          ) > 0 and sum(increase(orbit_attempts_started_total[10m])) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'Work waits and nothing starts'
          description: 'Queues that are not paused have due work, and no node started an attempt for ten minutes.'
          runbook: docs/production/runbook.md#orbitworkstandsstill
      - alert: OrbitWaitsLong
        expr: 'histogram_quantile(0.95, sum by (le) (rate(orbit_task_wait_seconds_bucket[15m]))) > 300'
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: 'One start in twenty waited over five minutes'
          description: 'From available to started, over all queues.'
          runbook: docs/production/runbook.md#orbitwaitslong
      - alert: OrbitQueuesRefuse
        expr: 'sum by (code) (increase(orbit_tasks_rejected_total{code=~"QUEUE_FULL|APPLICATION_FULL"}[10m])) > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: 'Submits are refused: {{ $labels.code }}'
          description: 'A queue or an application is at its limit. Callers retry with the same key.'
          runbook: docs/production/runbook.md#orbitqueuesrefuse
      - alert: OrbitLeasesLost
        expr: 'sum(increase(orbit_leases_lost_total[10m])) > 5'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value }} leases were lost in ten minutes'
          description: 'Workers die or are cut off while they run something.'
          runbook: docs/production/runbook.md#orbitleaseslost
  - name: orbit-nodes
    rules:
      - alert: OrbitNodeDown
        expr: 'up{job="orbit"} == 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          description: 'Prometheus cannot read its /metrics.'
          runbook: docs/production/runbook.md#orbitnodedown
      - alert: OrbitServerErrors
        expr: 'sum(rate(orbit_http_request_seconds_count{status_class="5xx"}[5m])) / sum(rate(orbit_http_request_seconds_count[5m])) > 0.02'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: '{{ $value | humanizePercentage }} of all answers are 5xx'
          description: 'Callers see failures.'
          runbook: docs/production/runbook.md#orbitservererrors
      - alert: OrbitPoolSaturated
        expr: 'max by (instance, pool) (orbit_pool_saturation) >= 1'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $labels.pool }} of {{ $labels.instance }} is full'
          description: 'Every thread is busy; at 2 requests are refused.'
          runbook: docs/production/runbook.md#orbitpoolsaturated
      - alert: OrbitMaintenanceFails
        expr: 'sum by (loop) (increase(orbit_maintenance_errors_total[10m])) > 3'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'The loop {{ $labels.loop }} fails'
          description: 'What time does to tasks may be late.'
          runbook: docs/production/runbook.md#orbitmaintenancefails
      - alert: OrbitLate
        expr: 'max(orbit_needs_person_oldest_seconds{kind="late_applications"}) > 60'
        for: 1m
        labels: {severity: page}
        annotations:
          summary: 'Something is {{ $value | humanizeDuration }} late'
          description: 'A task is due, a lease or a deadline ended, or a plan had to fire, and nothing happened.'
          runbook: docs/production/runbook.md#orbitlate
      - alert: OrbitDueWorkFails
        expr: 'sum by (kind) (increase(orbit_due_failures_total[20m])) > 2'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'Something due fails again and again: {{ $labels.kind }}'
          description: 'A task, the tasks of an application, a resource key or a plan. The others go on.'
          runbook: docs/production/runbook.md#orbitdueworkfails
      - alert: OrbitNobodyMaintains
        expr: 'time() - max(orbit_observation_timestamp_seconds) > 300 or absent(orbit_observation_timestamp_seconds)'
        for: 5m
        labels: {severity: page}
        annotations:
          summary: 'Nobody takes looks at the system'
          description: 'No process of the role maintenance took its look for five minutes, or ever; leases that ran out are not swept either.'
          runbook: docs/production/runbook.md#orbitnobodymaintains
  - name: orbit-database
    rules:
      - alert: OrbitDatabaseUnreadable
        expr: 'min by (instance) (orbit_observation_readable) == 0'
        for: 2m
        labels: {severity: page}
        annotations:
          summary: '{{ $labels.instance }} cannot read the database'
          description: 'The node answers, its database does not.'
          runbook: docs/production/runbook.md#orbitdatabaseunreadable
      - alert: OrbitDatabaseRetries
        expr: 'sum by (code) (rate(orbit_database_retries_total[10m])) > 5'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value | humanize }} retries per second with code {{ $labels.code }}'
          description: 'Units of work run again: contention, or connections that break.'
          runbook: docs/production/runbook.md#orbitdatabaseretries
      - alert: OrbitCommitOutcomesUnknown
        expr: 'sum(increase(orbit_commit_outcomes_unknown_total[10m])) > 0'
        for: 0m
        labels: {severity: ticket}
        annotations:
          summary: '{{ $value }} answers to COMMIT were lost'
          description: 'The connection to the database breaks during commits.'
          runbook: docs/production/runbook.md#orbitcommitoutcomesunknown
      - alert: OrbitCountersDrift
        expr: 'max by (counter) (orbit_counter_drift) > 0'
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: 'The counter {{ $labels.counter }} is off by {{ $value }}'
          description: 'Counters of queues say something else than their tasks.'
          runbook: docs/production/runbook.md#orbitcountersdrift
      - alert: OrbitCheckFaults
        expr: 'max(orbit_check_faults) > 0'
        for: 0m
        labels: {severity: page}
        annotations:
          summary: 'orbit_check found {{ $value }} faults'
          description: 'Something that must always hold does not.'
          runbook: docs/production/runbook.md#orbitcheckfaults

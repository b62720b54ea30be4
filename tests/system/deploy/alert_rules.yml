# Unit tests of the shipped rules, for `promtool test rules`. The labels that tell the cases apart are queue names.
rule_files: [../../../docs/deploy/prometheus/orbit-alerts.yml]
tests:
  - name: A queue without workers pages while others work; a slow, paused or busy one does not.
    interval: 1m
    input_series:
      - {series: 'orbit_attempts_started_total', values: '0+60x30'}
      - {series: 'orbit_starving{queue="abandoned", instance="1"}', values: '1x30'}
      - {series: 'orbit_starving{queue="abandoned", instance="2"}', values: '1x30'}
      - {series: 'orbit_queue_paused{queue="abandoned"}', values: '0x30'}
      - {series: 'orbit_queue_running{queue="abandoned"}', values: '0x30'}
      - {series: 'orbit_starving{queue="slow"}', values: '1x30'}
      - {series: 'orbit_task_wait_seconds_count{queue="slow"}', values: '0+60x30'}
      - {series: 'orbit_starving{queue="paused"}', values: '1x30'}
      - {series: 'orbit_queue_paused{queue="paused"}', values: '1x30'}
      - {series: 'orbit_starving{queue="long tasks"}', values: '1x30'}
      - {series: 'orbit_queue_running{queue="long tasks"}', values: '4x30'}
    promql_expr_test:
      - expr: 'count by (queue) (ALERTS{alertname="OrbitWorkStandsStill", alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{queue="abandoned"}', value: 1}]
  - name: Running tasks are no excuse if no task starts anywhere.
    interval: 1m
    input_series:
      - {series: 'orbit_attempts_started_total', values: '7x30'}
      - {series: 'orbit_starving{queue="hung"}', values: '1x30'}
      - {series: 'orbit_queue_running{queue="hung"}', values: '4x30'}
    promql_expr_test:
      - expr: 'count by (queue) (ALERTS{alertname="OrbitWorkStandsStill", alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{queue="hung"}', value: 1}]
  - name: A handler is reported if many of its tasks fail, in number and in share.
    interval: 1m
    input_series:
      - {series: 'orbit_tasks_ended_total{queue="broken", handler="h", state="FAILED"}', values: '0+2x30'}
      - {series: 'orbit_tasks_ended_total{queue="broken", handler="h", state="SUCCEEDED"}', values: '0+2x30'}
      - {series: 'orbit_tasks_ended_total{queue="busy", handler="h", state="FAILED"}', values: '0+2x30'}
      - {series: 'orbit_tasks_ended_total{queue="busy", handler="h", state="SUCCEEDED"}', values: '0+100x30'}
      - {series: 'orbit_tasks_ended_total{queue="rare", handler="h", state="FAILED"}', values: '0x10 1x20'}
    promql_expr_test:
      - expr: 'count by (queue, handler) (ALERTS{alertname="OrbitTasksFail", alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{queue="broken", handler="h"}', value: 1}]

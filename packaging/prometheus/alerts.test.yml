# Run with: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: problems alert once they last
    interval: 1m
    input_series:
      - series: stead_fleet_problem{kind="pool-unavailable",level="critical",member="node3",subject="tank"}
        values: 1x40
      - series: stead_fleet_problem{kind="engine-rebalancer",level="warning"}
        values: 1x40
      - series: stead_fleet_problem{kind="no-leader",level="warning"}
        values: 1x2 stale
    alert_rule_test:
      - {eval_time: 1m, alertname: SteadFleetCritical}
      - eval_time: 3m
        alertname: SteadFleetCritical
        exp_alerts:
          - exp_labels: {severity: critical, kind: pool-unavailable, level: critical, member: node3, subject: tank}
            exp_annotations: {summary: "pool-unavailable on node3: tank"}
      - eval_time: 31m
        alertname: SteadFleetWarning
        exp_alerts:
          - exp_labels: {severity: warning, kind: engine-rebalancer, level: warning}
            exp_annotations: {summary: engine-rebalancer}
  - name: silence alerts
    interval: 1m
    input_series:
      - {series: stead_fleet_health, values: 0x9 3x30}
      - {series: stead_fleet_check_timestamp_seconds, values: 0+60x19 1200x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: SteadFleetUnreachable}
      - eval_time: 16m
        alertname: SteadFleetUnreachable
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: no member of the cluster is reachable}
      - {eval_time: 30m, alertname: SteadFleetCheckStale}
      - eval_time: 45m
        alertname: SteadFleetCheckStale
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: the health check has not delivered a result for 15 minutes}
  - name: only a pool that keeps filling alerts
    interval: 1m
    input_series:
      - {series: 'stead_fleet_pool_free_bytes{member="a",pool="fast"}', values: 400000-500x200}
      - {series: 'stead_fleet_pool_free_bytes{member="b",pool="fast"}', values: 400000x200}
      - {series: 'stead_fleet_pool_size_bytes{member="a",pool="fast"}', values: 1000000x200}
      - {series: 'stead_fleet_pool_size_bytes{member="b",pool="fast"}', values: 1000000x200}
    alert_rule_test:
      - eval_time: 2h
        alertname: SteadFleetPoolFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, member: a, pool: fast}
            exp_annotations: {summary: pool fast on a will be full within a day}

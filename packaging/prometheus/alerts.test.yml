# Run with: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: problems alert once they last
    interval: 1m
    input_series:
      - series: stead_fleet_problem{cluster="lab",kind="pool-unavailable",level="critical",member="node3",subject="tank"}
        values: 1x40
      - series: stead_fleet_problem{cluster="lab",kind="engine-rebalancer",level="warning"}
        values: 1x40
      - series: stead_fleet_problem{cluster="lab",kind="no-leader",level="warning"}
        values: 1x2 stale
    alert_rule_test:
      - {eval_time: 1m, alertname: SteadFleetCritical}
      - eval_time: 3m
        alertname: SteadFleetCritical
        exp_alerts:
          - exp_labels: {cluster: lab, severity: critical, kind: pool-unavailable, level: critical, member: node3, subject: tank}
            exp_annotations: {summary: "lab: pool-unavailable on node3: tank"}
      - eval_time: 31m
        alertname: SteadFleetWarning
        exp_alerts:
          - exp_labels: {cluster: lab, severity: warning, kind: engine-rebalancer, level: warning}
            exp_annotations: {summary: "lab: engine-rebalancer"}
  - name: a lagging replica alerts with its cluster and instance
    interval: 1m
    input_series:
      - series: stead_fleet_problem{cluster="lab",kind="replica-lagging",level="warning",member="node2",subject="db"}
        values: 1x40
    alert_rule_test:
      - eval_time: 31m
        alertname: SteadFleetWarning
        exp_alerts:
          - exp_labels: {cluster: lab, severity: warning, kind: replica-lagging, level: warning, member: node2, subject: db}
            exp_annotations: {summary: "lab: replica-lagging on node2: db"}
  - name: a failing check alerts sooner than other warnings
    interval: 1m
    input_series:
      - series: stead_fleet_problem{cluster="lab",kind="service-down",level="warning",member="node2",subject="db"}
        values: 1x10
    alert_rule_test:
      - eval_time: 6m
        alertname: SteadFleetServiceDown
        exp_alerts:
          - exp_labels: {cluster: lab, severity: critical, kind: service-down, level: warning, member: node2, subject: db}
            exp_annotations: {summary: "lab: db on node2 fails its check"}
  - name: silence alerts
    interval: 1m
    input_series:
      - {series: 'stead_fleet_health{cluster="lab"}', values: 0x9 3x30}
      - {series: 'stead_fleet_check_timestamp_seconds{cluster="lab"}', values: 0+60x19 1200x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: SteadFleetUnreachable}
      - eval_time: 16m
        alertname: SteadFleetUnreachable
        exp_alerts:
          - exp_labels: {cluster: lab, severity: critical}
            exp_annotations: {summary: "lab: no member of the cluster is reachable"}
      - {eval_time: 30m, alertname: SteadFleetCheckStale}
      - eval_time: 45m
        alertname: SteadFleetCheckStale
        exp_alerts:
          - exp_labels: {cluster: lab, severity: warning}
            exp_annotations: {summary: "lab: the health check has not delivered a result for 15 minutes"}
  - name: only a pool that keeps filling alerts
    interval: 1m
    input_series:
      - {series: 'stead_fleet_pool_free_bytes{cluster="lab",member="a",pool="fast"}', values: 400000-500x200}
      - {series: 'stead_fleet_pool_free_bytes{cluster="lab",member="b",pool="fast"}', values: 400000x200}
      - {series: 'stead_fleet_pool_size_bytes{cluster="lab",member="a",pool="fast"}', values: 1000000x200}
      - {series: 'stead_fleet_pool_size_bytes{cluster="lab",member="b",pool="fast"}', values: 1000000x200}
    alert_rule_test:
      - eval_time: 2h
        alertname: SteadFleetPoolFillsUp
        exp_alerts:
          - exp_labels: {cluster: lab, severity: warning, member: a, pool: fast}
            exp_annotations: {summary: "lab: pool fast on a will be full within a day"}

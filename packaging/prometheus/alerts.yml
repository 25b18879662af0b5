# Alert rules for the metrics of `stead fleet health --metrics`. That command prints the next step for each problem.
groups:
  - name: stead-fleet
    rules:
      - alert: SteadFleetCritical
        expr: stead_fleet_problem{level="critical"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.kind }}{{ with $labels.member }} on {{ . }}{{ end }}{{ with $labels.subject }}: {{ . }}{{ end }}"
      - alert: SteadFleetWarning
        expr: stead_fleet_problem{level="warning"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.kind }}{{ with $labels.member }} on {{ . }}{{ end }}{{ with $labels.subject }}: {{ . }}{{ end }}"
      - alert: SteadFleetServiceDown
        expr: stead_fleet_problem{kind="service-down"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.subject }} on {{ $labels.member }} fails its check"
      - alert: SteadFleetUnreachable
        expr: stead_fleet_health == 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }}: no member of the cluster is reachable"
      - alert: SteadFleetPoolFillsUp
        expr: predict_linear(stead_fleet_pool_free_bytes[6h], 86400) < 0 and stead_fleet_pool_free_bytes < stead_fleet_pool_size_bytes / 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }}: pool {{ $labels.pool }} on {{ $labels.member }} will be full within a day"
      # A file for the node exporter keeps its last values if the check no longer runs.
      - alert: SteadFleetCheckStale
        expr: time() - stead_fleet_check_timestamp_seconds > 900 or absent(stead_fleet_check_timestamp_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}the health check has not delivered a result for 15 minutes"

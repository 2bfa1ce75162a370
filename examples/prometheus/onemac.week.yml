# Checks that no alert fires during a healthy week: promtool test rules onemac.week.yml
rule_files: [onemac.rules.yml]
evaluation_interval: 5m
tests:
  - name: a healthy week
    interval: 5m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1x2016"
      - series: 'onemac_host_alive{cluster="ns-ams", instance="ns1", host="ns2"}'
        values: "1x2016"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "512x2016"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns2", service="dns", state="accepted"}'
        values: "512x2016"
      - series: 'onemac_service_slices{cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x2016"
      - series: 'onemac_view_disagreement_seconds{cluster="ns-ams", instance="ns1"}'
        values: "0x2016"
      - series: 'onemac_lease_lapses_total{cluster="ns-ams", instance="ns1"}'
        values: "3x2016"
      - series: 'onemac_host_service_healthy{cluster="ns-ams", instance="ns1", host="ns2", service="dns"}'
        values: "1x2016"
      - series: 'onemac_conntrack_entries{cluster="ns-ams", instance="ns1"}'
        values: "500x2016"
      - series: 'onemac_conntrack_entries_limit{cluster="ns-ams", instance="ns1"}'
        values: "1000x2016"
    promql_expr_test:
      - expr: count_over_time(ALERTS[7d])
        eval_time: 7d
        exp_samples: []

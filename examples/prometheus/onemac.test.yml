# promtool test rules onemac.test.yml
rule_files: [onemac.rules.yml]
evaluation_interval: 15s
tests:
  - name: two hosts share a service, and one of them fails
    interval: 15s
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1x20"
      - series: 'up{job="onemac", instance="ns2"}'
        values: "1 1 1 1 0x16"
      - series: 'onemac_host_alive{cluster="ns-ams", instance="ns1", host="ns1"}'
        values: "1x20"
      - series: 'onemac_host_alive{cluster="ns-ams", instance="ns1", host="ns2"}'
        values: "1 1 1 1 0x16"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "512 512 512 512 1024x16"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns2", service="dns", state="accepted"}'
        values: "512 512 512 512 _x16"
      - series: 'onemac_service_slices{cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x20"
      - series: 'onemac_lease_lapses_total{cluster="ns-ams", instance="ns1"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 45s
        alertname: OnemacSilent
      - eval_time: 3m
        alertname: OnemacSilent
        exp_alerts:
          - exp_labels: { severity: warning, instance: ns2, job: onemac }
            exp_annotations:
              summary: "The agent on ns2 cannot be scraped"
              description: "Check the host and `systemctl status onemac`. Run `onemac status` on another host to see whether it has taken over."
      - eval_time: 3m
        alertname: OnemacHostGone
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, host: ns2 }
            exp_annotations:
              summary: "All other hosts report that ns2 is down"
              description: "See `onemac explain host-down`."
      - eval_time: 3m
        alertname: OnemacSlicesWithoutOwner
      - eval_time: 3m
        alertname: OnemacNobodyServes
      - eval_time: 3m
        alertname: OnemacLeaseLapsed

  - name: one of two clusters has a split brain, and the other is healthy
    interval: 15s
    input_series:
      - series: 'onemac_slices{cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "512 512 1024x18"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns2", service="dns", state="accepted"}'
        values: "512 512 1024x18"
      - series: 'onemac_service_slices{cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x20"
      - series: 'onemac_slices{cluster="ns-fra", instance="ns5", service="dns", state="accepted"}'
        values: "1024x20"
      - series: 'onemac_service_slices{cluster="ns-fra", instance="ns5", service="dns"}'
        values: "1024x20"
    alert_rule_test:
      - eval_time: 15s
        alertname: OnemacTwoOwners
      - eval_time: 2m
        alertname: OnemacTwoOwners
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams, service: dns }
            exp_annotations:
              summary: "Split brain in ns-ams: two hosts serve the same clients of dns"
              description: "The hosts cannot reach each other, and both sides are serving. Repair the network between their gossip addresses."

  - name: no host is serving after a lease expired
    interval: 15s
    input_series:
      - series: 'onemac_slices{cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "1024 1024 0x18"
      - series: 'onemac_service_slices{cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x20"
      - series: 'onemac_lease_lapses_total{cluster="ns-ams", instance="ns1"}'
        values: "0 0 1x18"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacNobodyServes
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams, service: dns }
            exp_annotations:
              summary: "No host in ns-ams is serving dns"
              description: "The service is down for all clients. `onemac status` on any host shows the reason for each host. See `onemac explain service-unserved`."
      - eval_time: 2m
        alertname: OnemacLeaseLapsed
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, instance: ns1 }
            exp_annotations:
              summary: "The lease of ns1 expired, so the host stopped serving for a moment"
              description: "The host stalled or could not reach its peers. Check its log and `onemac events`. See `onemac explain lease-expired`."

  - name: hosts disagree, a service is unhealthy, and conntrack is nearly full
    interval: 15s
    input_series:
      - series: 'onemac_view_disagreement_seconds{cluster="ns-ams", instance="ns1"}'
        values: "0 0 15 30 45 60 75 90 105 120"
      - series: 'onemac_slices{cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "512x9"
      - series: 'onemac_service_slices{cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x9"
      - series: 'onemac_host_service_healthy{cluster="ns-ams", instance="ns1", host="ns2", service="dns"}'
        values: "1 1 0x7"
      - series: 'onemac_conntrack_entries{cluster="ns-ams", instance="ns1"}'
        values: "100 100 950x7"
      - series: 'onemac_conntrack_entries_limit{cluster="ns-ams", instance="ns1"}'
        values: "1000x9"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacDisagreement
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, instance: ns1 }
            exp_annotations:
              summary: "ns1 disagrees with the other hosts about cluster membership"
              description: "Failover is delayed until the hosts agree. Compare the output of `onemac status` on each host. See `onemac explain no-agreement`."
      - eval_time: 2m
        alertname: OnemacSlicesWithoutOwner
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams, service: dns }
            exp_annotations:
              summary: "Some clients of dns in ns-ams are not being served"
              description: "Some slices have no owner. `onemac status` shows why, and `onemac slices` lists them."
      - eval_time: 2m
        alertname: OnemacServiceIll
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, host: ns2, service: dns }
            exp_annotations:
              summary: "Service dns is unhealthy on ns2"
              description: "Its health check is failing. `onemac status` on that host shows the error. See `onemac explain service-unhealthy`."
      - eval_time: 2m
        alertname: OnemacConntrackFull
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, instance: ns1 }
            exp_annotations:
              summary: "The conntrack table on ns1 is more than 90% full"
              description: "New connections are dropped once it is full. Raise net.netfilter.nf_conntrack_max. See `onemac explain conntrack-full`."

  - name: total outage of the only cluster
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1 1 0x180"
      - series: 'up{job="onemac", instance="ns2"}'
        values: "1 1 0x180"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns1"}'
        values: "2 2 stale"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns2"}'
        values: "2 2 stale"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacClusterDown
      - eval_time: 3h
        alertname: OnemacClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams }
            exp_annotations:
              summary: "Every agent of ns-ams is down or unreachable"
              description: "Unless only monitoring is cut off, no host is serving the VIPs. Run `systemctl status onemac` on the hosts."

  - name: total outage of one cluster, while another only loses a host
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1 1 0x180"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns1"}'
        values: "1 1 stale"
      - series: 'up{job="onemac", instance="ns5"}'
        values: "1 1 0x180"
      - series: 'onemac_hosts{job="onemac", cluster="ns-fra", instance="ns5"}'
        values: "2 2 stale"
      - series: 'up{job="onemac", instance="ns6"}'
        values: "1x182"
      - series: 'onemac_hosts{job="onemac", cluster="ns-fra", instance="ns6"}'
        values: "2x182"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacClusterDown
      - eval_time: 3h
        alertname: OnemacClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams }
            exp_annotations:
              summary: "Every agent of ns-ams is down or unreachable"
              description: "Unless only monitoring is cut off, no host is serving the VIPs. Run `systemctl status onemac` on the hosts."

  - name: total outage that began before Prometheus started
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "_ _ 0x180"
      - series: 'up{job="onemac", instance="ns2"}'
        values: "_ _ 0x180"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacClusterDown
      - eval_time: 3h
        alertname: OnemacClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: onemac }
            exp_annotations:
              summary: "Every agent of onemac is down or unreachable"
              description: "Unless only monitoring is cut off, no host is serving the VIPs. Run `systemctl status onemac` on the hosts."

  - name: a cluster is retired and its targets are removed
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1 1 stale"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns1"}'
        values: "1 1 stale"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: a disabled service whose server is stopped
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1x10"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "1024 1024 0x8"
      - series: 'onemac_service_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024 1024 stale"
      - series: 'onemac_host_service_healthy{job="onemac", cluster="ns-ams", instance="ns1", host="ns1", service="dns"}'
        values: "1 1 0x8"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  # ns2 is drained, rebooted and resumed. It is scraped 15 s before ns1, so its samples show each move 45 s later.
  - name: planned maintenance with a one-minute scrape interval
    interval: 15s
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "_ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns1"}'
        values: "_ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2"
      - series: 'onemac_service_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns"}'
        values: "_ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024"
      - series: 'onemac_service_slices{job="onemac", cluster="ns-ams", instance="ns1", service="vpn"}'
        values: "_ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "_ 512 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 512 _ _ _ 512 _ _ _ 512"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns1", service="vpn", state="accepted"}'
        values: "_ 0 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 1024 _ _ _ 0 _ _ _ 0 _ _ _ 0"
      - series: 'up{job="onemac", instance="ns2"}'
        values: "1 _ _ _ 1 _ _ _ 1 _ _ _ 0 _ _ _ 0 _ _ _ 0 _ _ _ 1 _ _ _ 1 _ _ _ 1 _ _ _ 1"
      - series: 'onemac_hosts{job="onemac", cluster="ns-ams", instance="ns2"}'
        values: "2 _ _ _ 2 _ _ _ 2 _ _ _ stale _ _ _ _ _ _ _ _ _ _ _ 2 _ _ _ 2 _ _ _ 2 _ _ _ 2"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns2", service="dns", state="accepted"}'
        values: "512 _ _ _ 512 _ _ _ 0 _ _ _ stale _ _ _ _ _ _ _ _ _ _ _ 0 _ _ _ 0 _ _ _ 512 _ _ _ 512"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns2", service="vpn", state="accepted"}'
        values: "1024 _ _ _ 1024 _ _ _ 0 _ _ _ stale _ _ _ _ _ _ _ _ _ _ _ 0 _ _ _ 0 _ _ _ 1024 _ _ _ 1024"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", severity="critical"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: a host serves but cannot be scraped
    interval: 1m
    input_series:
      - series: 'up{job="onemac", instance="ns1"}'
        values: "1x10"
      - series: 'up{job="onemac", instance="ns2"}'
        values: "0x10"
      - series: 'onemac_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns", state="accepted"}'
        values: "0x10"
      - series: 'onemac_service_slices{job="onemac", cluster="ns-ams", instance="ns1", service="dns"}'
        values: "1024x10"
      - series: 'onemac_host_alive{job="onemac", cluster="ns-ams", instance="ns1", host="ns2"}'
        values: "1x10"
      - series: 'onemac_host_slices{job="onemac", cluster="ns-ams", instance="ns1", host="ns2", service="dns"}'
        values: "1024x10"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", severity="critical"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: the server has failed on every host
    interval: 1m
    input_series:
      - series: 'onemac_active_warnings{cluster="ns-ams", instance="ns1", code="service-unhealthy", urgent="true"}'
        values: "2x12"
    alert_rule_test:
      - eval_time: 2m
        alertname: OnemacClientsLoseAnswers
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams, code: service-unhealthy }
            exp_annotations:
              summary: "A fault is affecting clients of ns-ams: service-unhealthy"
              description: "Clients get no response or a wrong one. `onemac status` on the hosts shows the fault and how to fix it. See `onemac explain service-unhealthy`."
      - eval_time: 11m
        alertname: OnemacWarnings
        exp_alerts:
          - exp_labels: { severity: info, cluster: ns-ams, instance: ns1, code: service-unhealthy, urgent: "true" }
            exp_annotations:
              summary: "ns1 has the warning service-unhealthy"
              description: "`onemac status` lists the warnings and says how to fix each one."

  - name: an overload becomes critical, and pages once
    interval: 1m
    input_series:
      - series: 'onemac_host_overloaded{cluster="ns-ams", instance="ns1", host="ns2", service="dns"}'
        values: "1x8"
      - series: 'onemac_active_warnings{cluster="ns-ams", instance="ns1", code="service-overloaded", urgent="false"}'
        values: "1 1 stale"
      - series: 'onemac_active_warnings{cluster="ns-ams", instance="ns1", code="service-overloaded", urgent="true"}'
        values: "_ _ 1x6"
    alert_rule_test:
      - eval_time: 1m
        alertname: OnemacOverloaded
      - eval_time: 2m
        alertname: OnemacOverloaded
        exp_alerts:
          - exp_labels: { severity: critical, cluster: ns-ams }
            exp_annotations:
              summary: "Overload is affecting clients of ns-ams"
              description: "For a minute, a host has lost over 10% of its requests, or all serving hosts have been overloaded. `onemac status` shows where. See `onemac explain service-overloaded`."
      - eval_time: 6m
        alertname: OnemacClientsLoseAnswers
      - eval_time: 6m
        alertname: OnemacHostOverloaded
        exp_alerts:
          - exp_labels: { severity: warning, cluster: ns-ams, host: ns2, service: dns }
            exp_annotations:
              summary: "Service dns is overloaded on ns2"
              description: "Its server drops or delays requests. `onemac status` shows whether other hosts have room. See `onemac explain service-overloaded`."

  - name: only failures that move clients are failovers
    interval: 1m
    input_series:
      - series: 'onemac_slices_acquired_total{cluster="power-cut", instance="ns1"}'
        values: "512 512 1024x10"
      - series: 'onemac_slices_acquired_total{cluster="dead-server", instance="ns1"}'
        values: "512 512 1024x10"
      - series: 'onemac_slices_acquired_total{cluster="drain", instance="ns1"}'
        values: "512 512 1024x10"
      - series: 'onemac_slices_acquired_total{cluster="dead-standby", instance="ns1"}'
        values: "1024x12"
      - series: 'onemac_hosts_gone_total{cluster="power-cut", instance="ns1"}'
        values: "0 0 1x10"
      - series: 'onemac_hosts_gone_total{cluster="dead-standby", instance="ns1"}'
        values: "0 0 1x10"
      - series: 'onemac_active_warnings{cluster="dead-server", instance="ns1", code="service-unhealthy", urgent="false"}'
        values: "_ _ 1x10"
    alert_rule_test:
      - eval_time: 3m
        alertname: OnemacFailover
        exp_alerts:
          - exp_labels: { severity: warning, cluster: power-cut }
            exp_annotations:
              summary: "A failover happened in power-cut within the last five minutes"
              description: "`onemac events` shows which host or service failed, and where its clients went."
          - exp_labels: { severity: warning, cluster: dead-server }
            exp_annotations:
              summary: "A failover happened in dead-server within the last five minutes"
              description: "`onemac events` shows which host or service failed, and where its clients went."
      - eval_time: 8m
        alertname: OnemacFailover

# Prometheus alerting rules for onemac. Add this file to `rule_files`, and name the scrape job `onemac`.
# docs/reference/metrics.md describes the metrics.
#
# Every agent reports its own view of the cluster: `instance` is the scraped host, and `host` is the host that a value is about.
# Hosts are scraped at different moments, so sums across hosts are wrong for up to one scrape interval after every drain or
# failover. The alerts on such sums wait 90 s, which suits scrape intervals of up to one minute.
groups:
  - name: onemac
    rules:
      # Slices with an owner, as the agents know it from gossip. This includes hosts that serve but cannot be scraped.
      - record: cluster_service:onemac_host_slices:max
        expr: |
          max by (cluster, service) (
            sum by (cluster, service, instance) (onemac_host_slices and on (cluster, instance, host) onemac_host_alive == 1)
          )

      # Targets that are down, with the cluster that they last reported. `up` itself has no `cluster` label.
      - record: instance:onemac_agent_down:info
        expr: group by (cluster, job, instance) (last_over_time(onemac_hosts[1d]) and on (job, instance) up == 0)

      # The second half covers agents that have not been up during the last day, whose cluster is unknown.
      - alert: OnemacClusterDown
        expr: |
          group by (cluster) (instance:onemac_agent_down:info unless on (cluster) onemac_hosts)
          or
          group by (job) (max by (job) (up{job="onemac"}) == 0 unless on (job) instance:onemac_agent_down:info)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Every agent of {{ or $labels.cluster $labels.job }} is down or unreachable"
          description: "Unless only monitoring is cut off, no host is serving the VIPs. Run `systemctl status onemac` on the hosts."

      - alert: OnemacSilent
        expr: up{job="onemac"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The agent on {{ $labels.instance }} cannot be scraped"
          description: "Check the host and `systemctl status onemac`. Run `onemac status` on another host to see whether it has taken over."

      # A service with `mode: off` has no onemac_service_slices.
      - alert: OnemacNobodyServes
        expr: |
          sum by (cluster, service) (onemac_slices{state="accepted"}) == 0
          and on (cluster, service) onemac_service_slices
          unless on (cluster, service) cluster_service:onemac_host_slices:max > 0
        for: 90s
        labels: { severity: critical }
        annotations:
          summary: "No host in {{ $labels.cluster }} is serving {{ $labels.service }}"
          description: "The service is down for all clients. `onemac status` on any host shows the reason for each host. See `onemac explain service-unserved`."

      - alert: OnemacSlicesWithoutOwner
        expr: |
          sum by (cluster, service) (onemac_slices{state="accepted"}) < max by (cluster, service) (onemac_service_slices)
          unless cluster_service:onemac_host_slices:max >= max by (cluster, service) (onemac_service_slices)
        for: 90s
        labels: { severity: critical }
        annotations:
          summary: "Some clients of {{ $labels.service }} in {{ $labels.cluster }} are not being served"
          description: "Some slices have no owner. `onemac status` shows why, and `onemac slices` lists them."

      - alert: OnemacTwoOwners
        expr: sum by (cluster, service) (onemac_slices{state="accepted"}) > max by (cluster, service) (onemac_service_slices)
        for: 90s
        labels: { severity: critical }
        annotations:
          summary: "Split brain in {{ $labels.cluster }}: two hosts serve the same clients of {{ $labels.service }}"
          description: "The hosts cannot reach each other, and both sides are serving. Repair the network between their gossip addresses."

      - alert: OnemacClientsLoseAnswers
        expr: max by (cluster, code) (onemac_active_warnings{urgent="true", code!="service-overloaded"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A fault is affecting clients of {{ $labels.cluster }}: {{ $labels.code }}"
          description: "Clients get no response or a wrong one. `onemac status` on the hosts shows the fault and how to fix it. See `onemac explain {{ $labels.code }}`."

      # The agents have already waited for a minute.
      - alert: OnemacOverloaded
        expr: max by (cluster) (onemac_active_warnings{code="service-overloaded", urgent="true"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "Overload is affecting clients of {{ $labels.cluster }}"
          description: "For a minute, a host has lost over 10% of its requests, or all serving hosts have been overloaded. `onemac status` shows where. See `onemac explain service-overloaded`."

      - alert: OnemacHostOverloaded
        expr: max by (cluster, host, service) (onemac_host_overloaded) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.service }} is overloaded on {{ $labels.host }}"
          description: "Its server drops or delays requests. `onemac status` shows whether other hosts have room. See `onemac explain service-overloaded`."

      - alert: OnemacHostGone
        expr: max by (cluster, host) (onemac_host_alive) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "All other hosts report that {{ $labels.host }} is down"
          description: "See `onemac explain host-down`."

      # Clients have moved, and a host or a server has failed. A drain or an orderly stop alone does not count.
      - alert: OnemacFailover
        expr: |
          sum by (cluster) (increase(onemac_slices_acquired_total[5m])) > 0
          and on (cluster) (
            increase(onemac_hosts_gone_total[5m]) > 0
            or max_over_time(onemac_host_blind[5m]) > 0
            or max_over_time(onemac_active_warnings{code=~"service-unhealthy|host-cannot-receive|host-slow"}[5m]) > 0
          )
        labels: { severity: warning }
        annotations:
          summary: "A failover happened in {{ $labels.cluster }} within the last five minutes"
          description: "`onemac events` shows which host or service failed, and where its clients went."

      - alert: OnemacDisagreement
        expr: onemac_view_disagreement_seconds > 10
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} disagrees with the other hosts about cluster membership"
          description: "Failover is delayed until the hosts agree. Compare the output of `onemac status` on each host. See `onemac explain no-agreement`."

      - alert: OnemacLeaseLapsed
        expr: increase(onemac_lease_lapses_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The lease of {{ $labels.instance }} expired, so the host stopped serving for a moment"
          description: "The host stalled or could not reach its peers. Check its log and `onemac events`. See `onemac explain lease-expired`."

      - alert: OnemacServiceIll
        expr: |
          min by (cluster, host, service) (onemac_host_service_healthy) == 0
          and on (cluster, service) onemac_service_slices
          unless on (cluster, host) max by (cluster, host) (onemac_host_alive) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.service }} is unhealthy on {{ $labels.host }}"
          description: "Its health check is failing. `onemac status` on that host shows the error. See `onemac explain service-unhealthy`."

      - alert: OnemacConntrackFull
        expr: onemac_conntrack_entries / onemac_conntrack_entries_limit > 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The conntrack table on {{ $labels.instance }} is more than 90% full"
          description: "New connections are dropped once it is full. Raise net.netfilter.nf_conntrack_max. See `onemac explain conntrack-full`."

      - alert: OnemacWarnings
        expr: onemac_active_warnings > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} has the warning {{ $labels.code }}"
          description: "`onemac status` lists the warnings and says how to fix each one."

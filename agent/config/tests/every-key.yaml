# Uses every key at least once. Each service is also valid on its own; the first one must use IPVS.
cluster: all
secret_file: secret.key
vips: [192.0.2.53/24, "2001:db8::53"]
mac: auto
link: unicast
slices: 1024
affinity: client
partition: serve
router: false
timing: { heartbeat: 100ms, lease: 800ms, drain_timeout: 10m, reset_after: 8s, stop_timeout: 1m }
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0, weight: 1, accept_apply: false }
  - { name: h2, gossip: "192.0.2.12:7946", interface: eth0 }
metrics: { listen: "127.0.0.1:9946" }
sync: { interface: eth1, id: 7 }
ipvs_timeouts: { tcp: 2h, tcpfin: 1m, udp: 90s }
xdp: off
on_event: [/usr/local/sbin/notify, -v]
services:
  - name: mail
    ports: [25]
    backends:
      method: nat
      engine: ipvs
      scheduler: sh
      flags: [sh-port]
      persistence: 5m
      netmask: 255.255.255.0
      fwmark: 7
      gateway: { address: 10.0.0.254, interface: eth1 }
      snat: false
      test_client: 198.51.100.1
      quorum: 1
      sorry: { address: 10.0.0.9, port: 2525 }
      slow_start: 30s
      inhibit_on_failure: true
      servers:
        - { name: mx1, address: 10.0.0.1, port: 2525, weight: 2, u_threshold: 5000, l_threshold: 1, check: { type: smtp } }
      check: { type: http, status: 200, feedback: true }
  - name: tunnel
    ports: [26]
    backends:
      method: tunnel
      tunnel: { type: gue, port: 6080 }
      quorum: { weight: 2, hysteresis: 1 }
      servers: [{ address: 10.0.1.1, weight: 3 }]
  - name: db
    ports: [5432]
    mode: single
    check: { type: tcp, role: true }
    track_interfaces: [eth1]
    addresses: [{ address: 203.0.113.80/24, interface: eth2 }]
    routes: [{ to: default, via: 203.0.113.1, interface: eth2, source: 203.0.113.80, metric: 10, table: 100 }]
    role_hooks:
      - { when: [standby, fault, stopped], command: [/usr/local/sbin/demote], user: "postgres:ssl-cert", timeout: 30s, kill: false, repeat: false }
  - name: web
    ports: [443, 8000-8010]
    protocols: [tcp, esp]
    mode: single
    hosts: [h2, { name: h1, weight: 1 }]
    preempt: true
    preempt_delay: 10s
    cut_connections: true
    affinity: network
    track: always
    vips: [192.0.2.53]
    all_failed: serve
    check:
      type: https
      port: 443
      path: /
      host: www.example.org
      status: [200-299, 404]
      header: "Server: nginx"
      body: ok
      digest: d41d8cd98f00b204e9800998ecf8427e
      ca: ca.pem
      verify: true
      client_cert: client.pem
      client_key: client.key
      interval: 1s
      healthy_interval: 15s
      timeout: 500ms
      fall: 3
      rise: 2
  - name: jobs
    ports: [9000]
    mode: single
    check: [{ type: tcp, active_only: true, start_period: 1m }, { type: smtp }]
  - name: resolver
    ports: [5353]
    early_takeover: false
    slow_start: 1m
    balance: load
    load_signal: { command: [/usr/local/bin/load], user: nobody, timeout: 2s }
    check: { type: dns, query: example.org, random_label: true }
  - { name: ingress, ports: [8080], forwarded: true }
  - { name: dns, ports: [53], check: { type: dns, query: example.org, record: A, rcode: NOERROR, answer: 192.0.2.1 } }
  - { name: ntp, ports: [123], follows: default, check: { type: udp, send: 0aff, reply: any } }
  - { name: default, check: { type: exec, command: [/usr/bin/pgrep, nginx], user: nobody } }

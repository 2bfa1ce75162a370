cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, "2001:db8::53"]
mac: "02:bf:c0:00:02:35"
link: unicast
slices: 1024
affinity: network
partition: serve
timing:
  heartbeat: 100ms
  lease: 800ms
  drain_timeout: 10m
hosts:
  - name: ns1
    gossip: "192.0.2.11:7946"
    interface: eth0
    weight: 1
  - name: ns2
    gossip: "192.0.2.12:7946"
    interface: eth0
    weight: 1
metrics: { listen: "[::1]:9946" }
sync: { interface: eth1, id: 7 }
ipvs_timeouts: { tcp: 2h, udp: 90s }
xdp: auto
on_event: [/usr/local/sbin/page-me, "-v", "a \"b\""]
services:
  - name: dns
    ports: [53]
    protocols: [tcp, udp]
    mode: shared
    hosts: [ns2, { name: ns1, weight: 3 }]
    affinity: client-port
    track: never
    vips: ["2001:db8::53"]
    all_failed: silent
    check: { type: dns, query: "example.org", record: AAAA, answer: "2001:db8::1", interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: web
    ports: [443]
    protocols: [tcp]
    mode: single
    hosts: [ns2, ns1]
    preempt: true
    cut_connections: true
    check: { type: https, path: "/", host: "www.example.org:443", status: 200, header: "Server: a b", body: "ok", ca: ca.pem, port: 443, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: vpn
    ports: [51820]
    protocols: [udp]
    mode: shared
    check: { type: exec, command: [/usr/bin/wg, show, wg0], user: nobody, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: tls
    ports: [853]
    protocols: [tcp]
    mode: shared
    check: { type: tls, host: "ns.example.org", verify: false, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: zone
    ports: [54]
    protocols: [tcp]
    mode: shared
    check: { type: dns, query: "no.example.org", rcode: NXDOMAIN, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: mail
    ports: [25]
    protocols: [tcp]
    mode: shared
    backends:
      method: nat
      engine: ipvs
      scheduler: sh
      flags: [sh-fallback, sh-port]
      persistence: 5m
      netmask: 255.255.255.0
      fwmark: 4294967295
      gateway: { address: 10.0.0.254, interface: eth1 }
      quorum: 2
      sorry: { address: local, port: 2525 }
      slow_start: 30s
      servers:
        - { address: 192.0.2.21, weight: 2, u_threshold: 5000, l_threshold: 4000 }
        - { address: 192.0.2.22, port: 2525, weight: 1 }
        - { address: local, weight: 1 }
      check: { type: smtp, host: "mx.example.org", interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: relay
    ports: [26]
    protocols: [tcp]
    mode: shared
    backends:
      method: nat
      engine: nft
      scheduler: mh
      snat: true
      servers:
        - { address: 192.0.2.21, weight: 1 }
  - name: syslog
    ports: [514]
    protocols: [udp]
    mode: shared
    backends:
      method: direct
      engine: ipvs
      scheduler: rr
      flags: [ops]
      servers:
        - { address: 192.0.2.21, weight: 1 }

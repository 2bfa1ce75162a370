cluster: web
secret_file: secret.key
vips: [192.0.2.80, "2001:db8::80"]
mac: "02:bf:c0:00:02:50"
link: unicast
slices: 1024
affinity: client
partition: majority
timing:
  heartbeat: 100ms
  lease: 800ms
  drain_timeout: 10m
hosts:
  - name: h1
    gossip: "192.0.2.11:7946"
    interface: eth0
    weight: 1
  - name: h2
    gossip: "192.0.2.12:7946"
    interface: eth0
    weight: 1
services:
  - name: web
    ports: [443]
    protocols: [tcp]
    mode: shared
    vips: [192.0.2.80]
    check: { type: https, path: "/", host: "www.example.org", ca: ca.pem, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: imap
    ports: [993]
    protocols: [tcp]
    mode: shared
    check: { type: tls, verify: false, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: dns
    ports: [53]
    protocols: [tcp, udp]
    mode: shared
    check: { type: dns, query: "example.org", interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: proxy
    ports: [3128]
    protocols: [tcp]
    mode: shared
    check: { type: exec, command: [/usr/bin/pidof, squid], interval: 1s, timeout: 500ms, fall: 3, rise: 2 }

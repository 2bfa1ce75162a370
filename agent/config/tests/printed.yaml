cluster: ns-ams
secret_file: "/etc/onemac/a key"
vips: [192.0.2.53, "2001:db8::53"]
mac: "02:bf:c0:00:02:35"
link: unicast
slices: 1024
affinity: client
partition: majority
timing:
  heartbeat: 100ms
  lease: 1500ms
  drain_timeout: 10m
hosts:
  - name: ns1
    gossip: "192.0.2.11:7946"
    interface: eth0
    weight: 1
  - name: "007"
    gossip: "192.0.2.12:7947"
    interface: "off"
    weight: 100
services:
  - name: dns
    ports: [53]
    protocols: [tcp, udp]
    mode: shared
    check: { type: dns, query: "example.org", interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: web
    ports: [80, 443, 8000-8080]
    protocols: [tcp]
    mode: single
    track: never
    check: { type: http, path: "/healthz?a=\"b\\", host: "www.example.org", status: 204, port: 80, interval: 2s, timeout: 500ms, fall: 3, rise: 2 }
  - name: mail
    ports: [25]
    protocols: [tcp]
    mode: shared
    backends:
      method: nat
      engine: auto
      scheduler: mh
      persistence: 5m
      servers:
        - { address: 192.0.2.21, weight: 2 }
        - { address: "2001:db8::22", port: 2525, weight: 1 }
      check: { type: tcp, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: rest
    ports: [99]
    protocols: [tcp]
    mode: off

# Fast failover: the clients of a failed host are served again shortly after its lease has expired (later with many
# services). A failed server on a running host is detected by its health check, which has its own `interval`.
#
# A short lease needs hosts that never stall. If the agent is not scheduled for 200 ms, its lease may expire and the host
# then stops serving. Keep the default timing on busy hosts and virtual machines.

cluster: fast
secret_file: secret.key
vips: [192.0.2.53, "2001:db8::53"]
timing:
  heartbeat: 50ms                   # default 100ms
  lease: 250ms                      # default 800ms; at least five heartbeats
hosts:
  - { name: ns1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7953", interface: eth0 }
  - { name: ns3, gossip: "192.0.2.13:7953", interface: eth0 }
services:
  - { name: default, follows: dns }    # all other ports fail over with DNS
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    check: { type: dns, query: example.org, record: SOA }

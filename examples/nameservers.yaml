# Four nameservers behind one IPv4 and one IPv6 address.
#
# Every host uses the same file and finds its own entry by hostname (or by `--host ns2`). A host whose nameserver stops responding
# gives up port 53 and nothing else. Other ports and ping belong to the implicit service `default`.
# All keys: docs/reference/configuration.md.

cluster: ns-ams
secret_file: secret.key             # create it with `onemac keygen secret.key` and copy it to every host
vips: [192.0.2.53, "2001:db8::53"]

hosts:
  - name: ns1
    gossip: 192.0.2.11:7953         # the host's own address, used for traffic between the agents
    interface: eth0                 # where queries arrive
  - name: ns2
    gossip: 192.0.2.12:7953
    interface: eth0
  - name: ns3
    gossip: 192.0.2.13:7953
    interface: eth0
  - name: ns4
    gossip: 192.0.2.14:7953
    interface: eth0

services:
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    check: { type: dns, query: example.org, record: SOA }    # a zone that all four hosts serve

# Hosts of different sizes: each gets a share of the clients in proportion to its weight.

cluster: mixed
secret_file: secret.key
vips: [198.51.100.53]
slices: 4096                        # more precise shares than with the default of 1024
hosts:
  - name: big                       # 4/7 of the clients
    gossip: 198.51.100.11:7953
    interface: bond0
    weight: 4
  - name: middle                    # 2/7 of the clients
    gossip: 198.51.100.12:7953
    interface: eth0
    weight: 2
  - name: small                     # 1/7 of the clients (the default weight is 1)
    gossip: 198.51.100.13:7953
    interface: eth0
  - name: spare                     # gets clients only if no other host can serve them
    gossip: 198.51.100.14:7953
    interface: eth0
    weight: 0
services:
  - { name: default, follows: dns }    # all other ports fail over with DNS
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    check: { type: dns, query: example.org, record: SOA }

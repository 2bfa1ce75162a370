# With IGMP snooping, which most managed switches support, VIP traffic only reaches the switch ports of the cluster's hosts.
# Some routers refuse ARP replies with a multicast MAC address. docs/getting-started/switches.md lists the switch and router requirements.

cluster: snooped
secret_file: secret.key
vips: [192.0.2.53]
link: igmp                          # the MAC is 01:00:5e:7f:02:35; `multicast` would give 03:bf:c0:00:02:35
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

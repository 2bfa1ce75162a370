# Two NAT directors in front of web proxies on a private network. In classic LVS, each director has one VIP and three servers, and
# takes over the other's when it fails. Here both serve both VIPs and use all servers, whose default gateway is 10.1.1.254.

cluster: two-directors
secret_file: secret.key
vips: [203.1.1.10, 203.1.1.11]
hosts:
  - { name: d1, gossip: "203.1.1.2:7953", interface: eth0 }
  - { name: d2, gossip: "203.1.1.3:7953", interface: eth0 }
services:
  - name: proxies
    ports: [8080]
    backends:
      method: nat
      scheduler: rr
      gateway: { address: 10.1.1.254, interface: eth1 }
      servers:
        - { address: 10.1.1.1 }
        - { address: 10.1.1.2 }
        - { address: 10.1.1.3 }
        - { address: 10.1.1.4 }
        - { address: 10.1.1.5 }
        - { address: 10.1.1.6 }
      check: { type: http, status: 200-499, interval: 2s, timeout: 2s }

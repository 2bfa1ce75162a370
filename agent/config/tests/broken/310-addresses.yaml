cluster: c
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: malformed
    ports: [1]
    mode: single
    addresses:
      - 203.0.113.1
      - { address: 203.0.113.2/33, dev: eth1 }
      - { address: 203.0.113.255/24, interface: "eth1:0" }
      - { address: "fe80::1/64" }
  - name: taken
    ports: [2]
    mode: single
    addresses:
      - { address: 203.0.113.3, interface: eth0 }
      - { address: 192.0.2.53, interface: eth1 }
      - { address: 192.0.2.11, interface: eth1 }
  - name: shared
    ports: [3]
    addresses: [{ address: 203.0.113.3/24, interface: eth2 }]
  - name: director
    ports: [4]
    mode: single
    addresses: [{ address: 203.0.113.4, interface: eth1 }]
    backends: { method: direct, servers: [{ address: 192.0.2.21 }] }

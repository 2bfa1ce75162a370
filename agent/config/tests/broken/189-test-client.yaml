cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - { name: a, ports: [1], backends: { method: direct, test_client: 192.0.2.9, servers: [{ address: 192.0.2.21 }] } }
  - { name: b, ports: [2], backends: { method: nat, snat: true, test_client: 192.0.2.9, servers: [{ address: 192.0.2.21 }] } }
  - { name: c, ports: [3], backends: { method: nat, test_client: 192.0.2.53, servers: [{ address: 192.0.2.21 }] } }

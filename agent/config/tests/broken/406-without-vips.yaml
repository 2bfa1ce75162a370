cluster: c
secret_file: s
vips: []
router: true
metrics: { listen: "192.0.2.80:9946" }
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - { name: web, ports: [80], mode: single, addresses: [{ address: 192.0.2.80/24, interface: eth0 }] }
  - { name: ui, ports: [81], mode: single, vips: [192.0.2.80] }
  - { name: dns, ports: [53] }
  - { name: mail, ports: [25], backends: { method: direct, servers: [{ address: 192.0.2.21 }] } }

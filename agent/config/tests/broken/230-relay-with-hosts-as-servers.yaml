cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
link: relay
services:
  - { name: web, ports: [80], backends: { method: direct, servers: [{ address: 192.0.2.11 }] } }
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }

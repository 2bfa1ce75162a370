cluster: a
secret_file: secret.key
vips: [192.0.2.25]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: b, gossip: "192.0.2.12:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    backends:
      method: tunnel
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.12 }]
  - name: mail
    ports: [25]
    backends:
      method: direct
      engine: ipvs
      servers: [{ address: 192.0.2.21 }]
      sorry: { address: 192.0.2.12 }

cluster: a
secret_file: secret.key
vips: [192.0.2.25]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    backends:
      method: nat
      servers: [{ address: 192.0.2.21, port: 80 }, { address: 192.0.2.21 }, { address: 192.0.2.21, port: 81 }]

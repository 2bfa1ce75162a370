cluster: a
secret_file: secret.key
vips: [192.0.2.25]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: default
    backends:
      method: direct
      servers: [{ address: 192.0.2.21 }]
      check: { type: tcp }

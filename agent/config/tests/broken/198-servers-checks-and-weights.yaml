cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    backends:
      method: nat
      quorum: { weight: 5, hysteresis: 5 }
      servers:
        - { address: 192.0.2.21, check: { type: http, digest: 12 } }
        - { address: 192.0.2.22, check: { type: udp, send: 0g, reply: 1x } }
        - { address: 192.0.2.23, check: { type: udp, send: 1x, reply: all } }
  - name: mail
    ports: [25]
    backends:
      method: nat
      quorum: { hysteresis: 5 }
      servers: [{ address: 192.0.2.21 }]

cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: a
    ports: [1]
    backends:
      method: nat
      quorum: 3
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: b
    ports: [2]
    backends:
      method: nat
      quorum: 0
      sorry: { address: 192.0.2.53 }
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: c
    ports: [3]
    backends:
      method: nat
      sorry: { port: 80 }
      slow_start: 30
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]

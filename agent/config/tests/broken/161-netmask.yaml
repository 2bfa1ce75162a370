cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: mail
    ports: [25]
    backends:
      method: direct
      netmask: 255.255.255.0
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: web
    ports: [80]
    backends:
      method: direct
      persistence: 1m
      netmask: 255.0.255.0
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: tls
    ports: [443]
    backends:
      method: direct
      persistence: 1m
      netmask: 24
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]

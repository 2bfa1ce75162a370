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
      fwmark: 7
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: web
    ports: [80]
    backends:
      method: direct
      fwmark: 7
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: tls
    ports: [443]
    backends:
      method: direct
      fwmark: 0
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]
  - name: imap
    ports: [143]
    backends:
      method: direct
      fwmark: 4294967296
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22 }]

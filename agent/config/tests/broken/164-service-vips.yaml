cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: dns
    ports: [53]
    vips: [192.0.2.55]
  - name: web
    ports: [80]
    vips: [192.0.2.53, 192.0.2.53]
  - name: tls
    ports: [443]
    vips: []

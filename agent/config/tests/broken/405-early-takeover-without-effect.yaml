cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - { name: web, ports: [80], mode: single, early_takeover: true }
  - name: dns
    ports: [53]
    protocols: [udp]
    follows: web
    check: { type: dns, query: example.org }
    early_takeover: true
  - { name: ntp, ports: [123], early_takeover: 200ms }

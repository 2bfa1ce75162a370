cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - { name: dns, ports: [53], early_takeover: 200ms }

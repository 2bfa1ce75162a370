cluster: a
secret_file: s
vips: [192.0.2.53]
hosts: [{ name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }]
services:
  - { name: a, ports: [443], check: { type: https, client_key: client.key } }
  - { name: b, ports: [80], check: { type: http, client_cert: client.pem } }
  - { name: c, ports: [993], check: { type: tls, cert: client.pem, key: client.key } }

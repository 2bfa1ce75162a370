cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: dns
    ports: [53]
    check: { type: tcp, host: ns1.example.org, command: [/bin/true] }
  - name: web
    ports: [80]
    check: { type: http, answer: 192.0.2.1, ca: ca.pem }
  - name: vpn
    ports: [99]
    check: { type: exec, command: [/bin/true], port: 5 }

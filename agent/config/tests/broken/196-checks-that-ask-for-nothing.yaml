cluster: a
secret_file: secret.key
vips: [192.0.2.25]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0, weight: 0 }
  - { name: b, gossip: "192.0.2.12:7946", interface: "€€€€€€" }
services:
  - name: dns
    ports: [53]
    check: { type: dns, record: PTR, query: 192.0.2.1 }
  - name: mail
    ports: [25]
    hosts: [{ name: a, weight: 2 }]
    check: { type: exec, command: [/bin/true], user: 99999999999 }

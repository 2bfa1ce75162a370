cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: a
    ports: [1]
    check: { type: exec }
  - name: b
    ports: [2]
    check: { type: exec, command: [] }
  - name: c
    ports: [3]
    check: { type: exec, command: [wg, show] }
  - name: d
    ports: [4]
    check: { type: exec, command: /usr/bin/wg show wg0 }
  - name: e
    ports: [5]
    check: { type: exec, command: "/bin/sh -c 'exit 1'" }
  - name: f
    ports: [6]
    check: { type: exec, command: [/bin/true, "\e"], user: "a b" }

cluster: a
secret_file: s
vips: [192.0.2.53]
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]
services:
  - { name: untracked, ports: [1], forwarded: true, track: never }
  - { name: director, ports: [2], forwarded: true, backends: { method: nat, servers: [{ address: 10.0.0.1 }] } }

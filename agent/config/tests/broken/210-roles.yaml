cluster: c
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: one
    ports: [1]
    mode: single
    track_interfaces: [eth1, eth1, "eth2:0"]
    role_hooks:
      - { when: [master], command: [start] }
      - { on: [active], command: [/bin/true], timeout: 1h }
  - { name: default, mode: single, check: { type: tcp, port: 1, role: true } }
  - { name: two, ports: [2], role_hooks: [{ when: [active], command: [/bin/true] }] }
  - { name: three, ports: [3], check: { type: tcp, role: true } }
  - { name: four, ports: [4], mode: single, all_failed: serve, check: { type: tcp, role: true } }

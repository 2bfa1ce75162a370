cluster: a
secret_file: s
vips: [192.0.2.53]
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]
services:
  - { name: single, ports: [1], mode: single, slow_start: 10s, balance: load }
  - { name: follower, ports: [2], follows: default, balance: load }
  - { name: director, ports: [3], slow_start: 10s, backends: { method: nat, servers: [{ address: 10.0.0.1 }] } }
  - { name: untracked, ports: [4], track: never, balance: load }
  - { name: leader, ports: [5], slow_start: 10s }
  - { name: untracked-follower, ports: [6], follows: leader, track: never }
  - { name: signal, ports: [7], load_signal: { command: [load] } }

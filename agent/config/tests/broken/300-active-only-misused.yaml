cluster: a
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7953", interface: eth0 }
services:
  - { name: shared, ports: [1], check: { type: tcp, active_only: true } }
  - { name: primary, ports: [2], mode: single, check: { type: tcp, role: true, active_only: true } }
  - { name: period, ports: [3], mode: single, check: { type: tcp, start_period: 5s } }
  - { name: empty, ports: [4], check: [] }
  - name: director
    ports: [5]
    check: [{ type: tcp }, { type: smtp }]
    backends: { method: direct, servers: [{ address: 192.0.2.21 }] }

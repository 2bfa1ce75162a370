cluster: a
secret_file: s
vips: [192.0.2.53]
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]
services:
  - { name: shared, ports: [1], routes: [{ to: default, via: 10.0.0.1 }] }
  - { name: repeated, ports: [2], mode: single, routes: [{ to: 0.0.0.0/0, via: 10.0.0.2, table: 254 }] }
  - name: malformed
    ports: [3]
    mode: single
    routes:
      - { to: 10.1.0.1/24, via: 10.0.0.1 }
      - { to: 10.2.0.0/33, via: 0.0.0.0 }
      - { to: 10.3.0.0/24, via: "2001:db8::1" }
      - { to: 10.4.0.0/24 }
      - { to: default, via: "fe80::1" }

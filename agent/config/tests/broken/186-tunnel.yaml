cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: one
    ports: [1]
    backends: { method: direct, tunnel: { type: gre }, servers: [{ address: 192.0.2.21 }] }
  - name: two
    ports: [2]
    backends: { method: tunnel, tunnel: { type: gue }, servers: [{ address: 192.0.2.21 }] }
  - name: three
    ports: [3]
    backends: { method: tunnel, tunnel: { tun-type: gre, port: 6080 }, servers: [{ address: 192.0.2.21 }] }

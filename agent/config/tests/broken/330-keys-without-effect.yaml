cluster: all
secret_file: secret.key
vips: [192.0.2.53]
hosts: [{ name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }]
services:
  - { name: one, ports: [2], hosts: [ns2] }
  - name: far
    ports: [3]
    backends:
      method: tunnel
      gateway: { address: 10.0.0.1, interface: eth1 }
      sorry: { address: 192.0.2.99, port: 4 }
      servers: [{ address: 192.0.2.21 }, { address: 192.0.2.22, port: 4 }]

cluster: a
secret_file: s
vips: [192.0.2.53]
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]
services:
  - name: web
    ports: [80]
    backends:
      method: nat
      servers:
        - { name: local, address: 10.0.0.1 }
        - { name: 10.0.0.2, address: 10.0.0.2 }
        - { name: web_3, address: 10.0.0.3 }

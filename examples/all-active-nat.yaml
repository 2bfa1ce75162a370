# NAT with every host active. The real servers are on their own network behind the hosts. Their default gateway is 10.77.0.254,
# an address that all hosts share, so each reply returns through the host that translated the request.

cluster: nat
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: d1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: d2, gossip: "192.0.2.12:7953", interface: eth0 }
  - { name: d3, gossip: "192.0.2.13:7953", interface: eth0 }
services:
  - name: web
    ports: [80]
    backends:
      method: nat
      gateway: { address: 10.77.0.254, interface: eth1 }    # an unused address; each host also has its own on eth1
      servers:
        - { address: 10.77.0.151 }
        - { address: 10.77.0.152, port: 8080 }
      check: { type: http }

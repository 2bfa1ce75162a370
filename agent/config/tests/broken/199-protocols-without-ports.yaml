cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - { name: ipsec, ports: [500], protocols: [udp, esp, esp] }
  - { name: other, ports: [501], protocols: [udp, esp] }
  - { name: tunnel, ports: [502], protocols: [gre] }
  - { name: pptp, ports: [1723], protocols: [tcp, ah], affinity: client-port }
  - { name: behind, ports: [503], protocols: [udp, l2tp], backends: { method: nat, servers: [{ address: 192.0.2.99 }] } }

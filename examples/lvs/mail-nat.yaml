# A mail server behind NAT whose default gateway is not the director. Clients stick to their server for six minutes.
#
# On the server, route only the replies to clients through the director (10.0.1.254):
#   ip route add default via 10.0.1.254 table 25
#   ip rule add from 10.0.1.5 ipproto tcp sport 25 lookup 25

cluster: mail-nat
secret_file: secret.key
vips: [10.0.0.5]
hosts:
  - { name: d1, gossip: "10.0.0.11:7953", interface: eth0 }
services:
  - name: mail
    ports: [25]
    backends:
      method: nat
      engine: ipvs
      scheduler: lblc
      persistence: 360s
      servers:
        - { address: 10.0.1.5 }
      check: { type: smtp, interval: 2s, timeout: 2s }

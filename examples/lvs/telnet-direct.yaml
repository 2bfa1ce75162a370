# Direct routing to one server on the directors' segment. The server replies to clients over its own routes.
#
# On the server: onemac realserver apply telnet-direct.yaml --service telnet

cluster: telnet-direct
secret_file: secret.key
vips: [172.26.20.110]
hosts:
  - { name: d1, gossip: "172.26.20.111:7953", interface: eth0 }
  - { name: d2, gossip: "172.26.20.114:7953", interface: eth0 }
services:
  - { name: default }                     # a drain keeps connections to the other ports, such as SSH
  - name: telnet
    ports: [23]
    backends:
      method: direct
      engine: ipvs
      scheduler: wlc
      servers:
        - { address: 172.26.20.112 }
      check: { type: tcp, interval: 2s, timeout: 2s }

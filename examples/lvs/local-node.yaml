# The director is also a web server, alongside two other real servers.
#
# On the other servers: onemac realserver apply local-node.yaml --service web

cluster: local-node
secret_file: secret.key
vips: [192.168.1.110]
hosts:
  - { name: d1, gossip: "192.168.1.11:7953", interface: eth0 }
  - { name: d2, gossip: "192.168.1.12:7953", interface: eth0 }
services:
  - { name: default }                     # a drain keeps connections to the other ports, such as SSH
  - name: web
    ports: [80]
    backends:
      method: direct
      engine: ipvs
      scheduler: rr
      servers:
        - { address: local }              # each director serves its own clients
        - { address: 192.168.1.2 }
        - { address: 192.168.1.3 }
      check: { type: http, status: 200-499, interval: 2s, timeout: 2s }

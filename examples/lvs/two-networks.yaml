# Two web servers reached through tunnels, one of them on another network behind a router.
#
# On each server: onemac realserver apply two-networks.yaml --service web

cluster: two-networks
secret_file: secret.key
vips: [202.103.106.5]
hosts:
  - { name: d1, gossip: "202.103.106.11:7953", interface: eth0 }
  - { name: d2, gossip: "202.103.106.12:7953", interface: eth0 }
services:
  - { name: default }                     # a drain keeps connections to the other ports, such as SSH
  - name: web
    ports: [80]
    backends:
      method: tunnel
      engine: ipvs
      scheduler: wlc
      servers:
        - { address: 202.103.107.2 }
        - { address: 202.103.106.3, weight: 2 }
      check: { type: http, status: 200-499, interval: 2s, timeout: 2s }

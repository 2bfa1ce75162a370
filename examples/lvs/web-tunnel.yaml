# Round robin over three web servers reached through tunnels. They can be on any network, and reply directly to clients.
#
# On each server: onemac realserver apply web-tunnel.yaml --service web
# The ipvsadm equivalent: ipvsadm -A -t 192.168.1.110:80 -s rr; ipvsadm -a -t 192.168.1.110:80 -r 192.168.1.2 -i; …

cluster: web-tunnel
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
      method: tunnel
      engine: ipvs
      scheduler: rr
      servers:
        - { address: 192.168.1.2 }
        - { address: 192.168.1.3 }
        - { address: 192.168.1.4 }
      check: { type: http, status: 200-499, interval: 2s, timeout: 2s }

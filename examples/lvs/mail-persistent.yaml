# A mail server with direct routing. Clients stick to their server for six minutes.
#
# On the server: onemac realserver apply mail-persistent.yaml --service mail

cluster: mail-persistent
secret_file: secret.key
vips: [10.0.0.5]
hosts:
  - { name: d1, gossip: "10.0.0.11:7953", interface: eth0 }
  - { name: d2, gossip: "10.0.0.12:7953", interface: eth0 }
services:
  - { name: default }                     # a drain keeps connections to the other ports, such as SSH
  - name: mail
    ports: [25]
    backends:
      method: direct
      engine: ipvs
      scheduler: lblc
      persistence: 360s
      servers:
        - { address: 10.0.1.5 }           # another subnet on the same segment; the hosts need a route to it
      check: { type: smtp, interval: 2s, timeout: 2s }

# The hosts act as load balancers (directors) and forward to real servers. Every director is active and handles a share of the clients.

cluster: directors
secret_file: secret.key
vips: [192.0.2.25]
hosts:
  - { name: d1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: d2, gossip: "192.0.2.12:7953", interface: eth0 }
services:
  - name: mail
    ports: [25, 587]
    backends:
      method: direct                # the servers have the VIP on their loopback interface and reply directly
      scheduler: mh                 # the same client reaches the same server through any director
      servers:
        - { address: 192.0.2.21, weight: 2 }
        - { address: 192.0.2.22 }
        - { address: local }        # each director also serves its own clients
      check: { type: tcp }
  - name: app
    ports: [443]
    backends:
      method: nat
      engine: nft
      persistence: 300s
      snat: true                    # replies return through the director, whatever the servers' gateway is
      servers:
        - { address: 198.51.100.31, port: 8443 }
        - { address: 198.51.100.32, port: 8443 }
      check: { type: https, path: /healthz, interval: 2s, timeout: 1s }

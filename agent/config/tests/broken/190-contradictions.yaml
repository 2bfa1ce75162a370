cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
slices: 1000
metrics: { listen: "192.0.2.11:9946" }
ipvs_timeouts: { tcp: 5m }
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }
services:
  - { name: lost, ports: [1], mode: both }
  - { name: default, mode: off, all_failed: silent }
  - name: web
    ports: [80]
    backends:
      method: nat
      engine: nft
      scheduler: wlc
      persistence: 300s
      netmask: 255.255.0.0
      test_client: 10.0.0.7
      gateway: { address: 10.0.0.7, interface: eth0 }
      servers: [{ address: 10.0.0.7, u_threshold: 5 }]
  - { name: mail, ports: [25], backends: { method: nat, snat: true, engine: ipvs, servers: [{ address: 10.0.0.8 }] } }

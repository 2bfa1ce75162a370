cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
timing:
  heartbeat: 100 ms
  lease: 1sec
  drain_timeout: 1d
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

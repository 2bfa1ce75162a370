cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
metrics: { listen: "192.0.2.53:9946" }

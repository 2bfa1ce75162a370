cluster: a
secret_file: s
vips: [192.0.2.53]
slices: 1024  # the default
  affinity client
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }

cluster: a
secret_file: s
vips: ["fe80::53%eth0", 192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }

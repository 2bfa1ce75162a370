cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
sync: { mcast_interface: lo, id: 0 }

cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
ipvs_timeouts: { tcp: 900, tcp_fin: 1.5s, udp: 500h }

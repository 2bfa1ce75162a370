cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
slices: 16
hosts:
  - { name: ns1, gossip: "192.0.2.1:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.2:7946", interface: eth0 }
  - { name: ns3, gossip: "192.0.2.3:7946", interface: eth0 }
  - { name: ns4, gossip: "192.0.2.4:7946", interface: eth0 }
  - { name: ns5, gossip: "192.0.2.5:7946", interface: eth0 }
  - { name: ns6, gossip: "192.0.2.6:7946", interface: eth0 }
  - { name: ns7, gossip: "192.0.2.7:7946", interface: eth0 }
  - { name: ns8, gossip: "192.0.2.8:7946", interface: eth0 }
  - { name: ns9, gossip: "192.0.2.9:7946", interface: eth0 }
  - { name: ns10, gossip: "192.0.2.10:7946", interface: eth0 }
  - { name: ns11, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns12, gossip: "192.0.2.12:7946", interface: eth0 }
  - { name: ns13, gossip: "192.0.2.13:7946", interface: eth0 }
  - { name: ns14, gossip: "192.0.2.14:7946", interface: eth0 }
  - { name: ns15, gossip: "192.0.2.15:7946", interface: eth0 }
  - { name: ns16, gossip: "192.0.2.16:7946", interface: eth0 }
  - { name: ns17, gossip: "192.0.2.17:7946", interface: eth0 }

cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
mac: 33:33:00:00:00:01
link: multicast
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
mac: 02-BF-C0-00-02-35
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

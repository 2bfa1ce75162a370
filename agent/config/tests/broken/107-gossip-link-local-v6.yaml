cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "[fe80::1]:7946", interface: eth0 }
  - { name: ns2, gossip: "[fe80::2%2]:7946", interface: eth0 }

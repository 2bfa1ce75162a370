cluster: ns-ams
secret_file: secret.key
vips:
  - 127.0.0.1
  - 224.0.0.251
  - 0.0.0.0
  - 169.254.1.1
  - 255.255.255.255
  - "::1"
  - "fe80::1"
  - "ff02::1"
  - "::"
  - "::ffff:192.0.2.53"
  - 0.1.2.3
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

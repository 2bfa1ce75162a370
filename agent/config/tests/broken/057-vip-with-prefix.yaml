cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53/33, "2001:db8::53/129", 192.0.2.54/0, 192.0.2.55/255.255.255.0, 192.0.2.255/24, 192.0.2.56/]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

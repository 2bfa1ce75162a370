cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "2001:db8::11:7946", interface: eth0 }

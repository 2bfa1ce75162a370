cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts: [{ name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }]
services:
  - name: mail
    ports: [25]
    backends:
      method: tunnel
      engine: nft
      servers: [{ address: 192.0.2.21 }]

cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, "2001:db8::53"]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: mail
    ports: [25]
    vips: [192.0.2.53]
    backends:
      method: direct
      persistence: 60s
      netmask: 64
      servers:
        - { address: 2001:db8::21 }

cluster: broken
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: a, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    check: { type: http, feedback: true }
  - name: mail
    ports: [25]
    backends:
      method: direct
      servers: [{ address: 192.0.2.21 }]
      check: { type: smtp, feedback: true }

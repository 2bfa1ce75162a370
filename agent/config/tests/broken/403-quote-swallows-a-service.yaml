cluster: ns-ams
secret_file: secret.key
vips: [
  192.0.2.53
]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    check:
      type: exec
      command:
        - /bin/sh
        - -c
        - 'test -e /run/ready
  - name: mail
    ports: [25]   # for the admins'

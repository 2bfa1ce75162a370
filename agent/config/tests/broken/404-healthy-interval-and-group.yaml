cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: web
    ports: [80]
    check:
      - { type: tcp, interval: 5s, healthy_interval: 2s }
      - { type: tcp, healthy_interval: 2h }
      - { type: tcp, delay_loop: 15s }
      - { type: exec, command: [/bin/true], user: "app:" }
      - { type: exec, command: [/bin/true], user: ":staff" }
      - { type: exec, command: [/bin/true], user: "app:staff:adm" }

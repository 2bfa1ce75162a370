# An active/standby NAT router. The LAN uses 192.0.2.1 as its default gateway, and the public address on eth1 moves with it.
# Both hosts need IP forwarding and the NAT rule from docs/how-to/default-gateway.md.

cluster: router
secret_file: secret.key
vips: [192.0.2.1]
router: true
hosts:
  - { name: fw1, gossip: "192.0.2.2:7953", interface: eth0 }
  - { name: fw2, gossip: "192.0.2.3:7953", interface: eth0 }
services:
  - name: default
    mode: single
    addresses:
      - { address: 203.0.113.80/24, interface: eth1 }
    routes:
      - { to: default, via: 203.0.113.1, interface: eth1 }
    check: { type: exec, command: [/usr/bin/ping, -c1, -W1, 203.0.113.1], user: root, interval: 2s, timeout: 2s, active_only: true }

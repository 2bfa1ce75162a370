# An active/standby WireGuard gateway.
#
# `mode: single` makes one host serve all clients, because the networks behind the tunnel need a single return path. Both hosts
# have the same private key, peers and tunnel address. When the active host fails, the standby takes over and clients perform a new
# handshake. A client that is sending traffic does so automatically after about 15 s without a reply.
# The route from the internal network to the tunnel must fail over too, for example through a second VIP on that network.

cluster: vpn
secret_file: secret.key
vips: [192.0.2.51, "2001:db8::51"]
hosts:
  - { name: vpn1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: vpn2, gossip: "192.0.2.12:7953", interface: eth0 }
services:
  # Large datagrams arrive as IP fragments, which belong to the service `default`.
  - { name: default, follows: wireguard }
  - name: wireguard
    ports: [51820]
    protocols: [udp]
    mode: single
    hosts: [vpn1, vpn2]               # vpn1 is preferred; there is no failback without `preempt`
    # WireGuard ignores this byte. The check fails if the kernel reports that the port is closed.
    check: { type: udp, send: "00" }

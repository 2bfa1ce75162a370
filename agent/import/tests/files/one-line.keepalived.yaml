# Made by `onemac import keepalived`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   the virtual server of 192.0.2.10 80: keepalived takes UDP where no `protocol` is written, so its service has `protocols: [udp]`; write `tcp` if that is meant
#   `hosts`: write the machines that forward, each with its name, its own address and the device on which clients arrive
#   `backends`, with `method: nat`: each answer must pass the host that has translated the question. Add `gateway` with the address that the servers have as their gateway, which is none of `vips`

cluster: imported
secret_file: secret.key
vips: [192.0.2.10]
hosts:
  - { name: director1, gossip: "192.0.2.11:7946", interface: "eth0" }
  - { name: director2, gossip: "192.0.2.12:7946", interface: "eth0" }
services:
  - name: http
    ports: [80]
    protocols: [udp]
    mode: shared
    backends:
      method: nat
      engine: auto
      scheduler: wlc
      servers:
        - { address: 192.0.2.21, weight: 1 }

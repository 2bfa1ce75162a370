# Made by `onemac import ipvsadm`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   `hosts`: write the machines that forward, each with its name, its own address and the device on which clients arrive
#   `backends`, with `method: nat`: each answer must pass the host that has translated the question. Add `gateway` with the address that the servers have as their gateway, which is none of `vips`

cluster: imported
secret_file: secret.key
vips: [192.0.2.80]
hosts:
  - { name: director1, gossip: "192.0.2.11:7946", interface: "eth0" }
  - { name: director2, gossip: "192.0.2.12:7946", interface: "eth0" }
services:
  - name: http
    ports: [80]
    protocols: [tcp]
    mode: shared
    backends:
      method: nat
      engine: auto
      scheduler: wlc
      servers:
        - { address: 10.0.0.11, weight: 1 }
        - { address: 10.0.0.12, port: 8080, weight: 3 }
  - name: https
    ports: [443]
    protocols: [tcp]
    mode: shared
    backends:
      method: nat
      engine: auto
      scheduler: mh
      flags: [mh-fallback, mh-port]
      persistence: 10m
      netmask: 255.255.255.0
      servers:
        - { address: 10.0.0.11, weight: 1 }
        - { address: 10.0.0.12, weight: 0 }

# Made by `onemac import keepalived`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   `hosts`: write the names of these machines (`hostname` on each)
#   `backends`, with `method: nat`: each answer must pass the host that has translated the question. Add `gateway` with the address that the servers have as their gateway, which is none of `vips`

cluster: imported
secret_file: secret.key
vips: [192.0.2.80, 192.0.2.81]
hosts:
  - { name: director1, gossip: "192.0.2.3:7946", interface: "eth1" }
  - { name: director2, gossip: "192.0.2.4:7946", interface: "eth1" }
sync: { interface: "eth2", id: 51 }
ipvs_timeouts: { tcp: 7200s, udp: 1728000s }
services:
  - name: https
    ports: [443]
    protocols: [tcp]
    mode: shared
    vips: [192.0.2.80]
    backends:
      method: nat
      engine: auto
      scheduler: wlc
      persistence: 50s
      sorry: { address: local, port: 80 }
      inhibit_on_failure: false
      servers:
        - { address: 10.0.0.11, weight: 1 }
        - { address: 10.0.0.12, port: 8443, weight: 2 }
      check: { type: https, path: "/health", status: 200-299, digest: "ff20ad2481f97b1754ef3e12ecd3a9cc", verify: false, interval: 3s, timeout: 3s, fall: 4, rise: 1 }
  - name: dns
    ports: [53]
    protocols: [udp]
    mode: shared
    vips: [192.0.2.81]
    backends:
      method: tunnel
      tunnel: { type: gue, port: 6080 }
      engine: auto
      scheduler: rr
      servers:
        - { address: 198.51.100.11, weight: 1 }
        - { address: 198.51.100.12, weight: 1 }

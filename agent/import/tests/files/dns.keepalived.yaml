# Made by `onemac import keepalived`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   `user: root`: keepalived runs commands as the user keepalived_script where there is one, else as root; write which
#   the virtual server of 198.51.100.53 25: keepalived takes UDP where no `protocol` is written, so its service has `protocols: [udp]`; write `tcp` if that is meant

cluster: imported
secret_file: secret.key
vips: [198.51.100.53]
hosts:
  - { name: ns-a, gossip: "198.51.100.3:7946", interface: "bond0.7" }
  - { name: ns-b, gossip: "198.51.100.4:7946", interface: "bond0.7" }
services:
  - name: resolvers
    ports: [53]
    protocols: [udp]
    mode: shared
    all_failed: silent
    backends:
      method: direct
      engine: auto
      scheduler: rr
      flags: [ops]
      inhibit_on_failure: false
      servers:
        - { address: 198.51.100.21, weight: 1 }
        - { address: 198.51.100.22, weight: 1 }
      check: { type: dns, query: "www.example.org", interval: 2s, timeout: 1s, fall: 4, rise: 1 }
  - name: smtp
    ports: [25]
    protocols: [udp]
    mode: shared
    all_failed: silent
    backends:
      method: tunnel
      engine: auto
      scheduler: lc
      inhibit_on_failure: false
      servers:
        - { address: 198.51.100.31, weight: 1, u_threshold: 500 }
        - { address: 198.51.100.32, weight: 1 }
      check: { type: exec, command: [/usr/local/bin/check-relay, "--quick", all], user: root, interval: 10s, timeout: 4s, fall: 1, rise: 1 }

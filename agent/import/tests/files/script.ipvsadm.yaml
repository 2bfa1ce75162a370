# Made by `onemac import ipvsadm`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   `vips`: 192.0.2.1: write the address whose packets get the firewall mark 7 instead
#   `hosts`: write the machines that forward, each with its name, its own address and the device on which clients arrive
#   `services`, mark-7: write the ports and `protocols` that get the firewall mark 7 instead of 1, and remove `mode: off`; onemac sets the mark itself

cluster: imported
secret_file: secret.key
vips: [198.51.100.53, "2001:db8::53", 198.51.100.54, 192.0.2.1]
hosts:
  - { name: director1, gossip: "192.0.2.11:7946", interface: "eth0" }
  - { name: director2, gossip: "192.0.2.12:7946", interface: "eth0" }
sync: { interface: "eth1", id: 3 }
ipvs_timeouts: { tcp: 900s, tcpfin: 120s, udp: 300s }
services:
  - name: dns
    ports: [53]
    protocols: [tcp, udp]
    mode: shared
    vips: [198.51.100.53]
    backends:
      method: direct
      engine: auto
      scheduler: rr
      servers:
        - { address: 198.51.100.2, weight: 1 }
        - { address: 198.51.100.3, weight: 2 }
  - name: dns-2
    ports: [53]
    protocols: [tcp]
    mode: shared
    vips: ["2001:db8::53"]
    backends:
      method: direct
      engine: auto
      scheduler: rr
      servers:
        - { address: "2001:db8::2", weight: 1 }
  - name: all-ports
    ports: [2-20, 22-52, 54-65535]
    protocols: [tcp]
    mode: shared
    vips: [198.51.100.53]
    backends:
      method: tunnel
      engine: auto
      scheduler: lblc
      persistence: 6m
      fwmark: 1
      servers:
        - { address: 198.51.100.4, weight: 5 }
        - { address: local, weight: 1 }
  - name: mark-7
    ports: [1]
    protocols: [tcp]
    mode: off
    vips: [192.0.2.1]
    backends:
      method: direct
      engine: auto
      scheduler: wrr
      persistence: 5m
      fwmark: 7
      servers:
        - { address: 198.51.100.5, weight: 1 }
  - name: ftp
    ports: [21]
    protocols: [tcp]
    mode: shared
    vips: [198.51.100.53]
    backends:
      method: direct
      engine: auto
      scheduler: sed
      servers:
        - { address: 198.51.100.5, weight: 1, u_threshold: 100, l_threshold: 80 }
        - { address: 198.51.100.7, weight: 1 }
  - name: syslog
    ports: [514]
    protocols: [udp]
    mode: shared
    vips: [198.51.100.54]
    backends:
      method: tunnel
      tunnel: { type: gre }
      engine: auto
      scheduler: rr
      servers:
        - { address: 198.51.100.8, weight: 1 }

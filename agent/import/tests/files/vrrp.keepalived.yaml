# Made by `onemac import keepalived`. Fill in before the first `onemac run`:
#   `cluster`: a name for the cluster
#   `secret_file`: make it with `onemac keygen secret.key`
#   `user: root`: keepalived runs commands as the user keepalived_script where there is one, else as root; write which
#   `hosts`: write the machines that forward, each with its name, its own address and the device on which clients arrive
#   `hosts` of the services: write them in the order of their priorities, which this file does not say of other hosts
#   `services`: one host at a time has an address, as with VRRP; remove `services` to have all hosts share them

cluster: imported
secret_file: secret.key
vips: [203.0.113.10]
hosts:
  - { name: director1, gossip: "192.0.2.11:7946", interface: "eth0" }
  - { name: director2, gossip: "192.0.2.12:7946", interface: "eth0" }
services:
  - name: vi-1
    ports: [1-65535]
    protocols: [tcp, udp]
    mode: single
    hosts: [director2, director1]
    preempt: true
    vips: [203.0.113.10]
    all_failed: silent
    check: { type: exec, command: [/usr/bin/pgrep, haproxy], user: root, interval: 2s, timeout: 2s, fall: 1, rise: 1 }
  - name: default
    follows: vi-1

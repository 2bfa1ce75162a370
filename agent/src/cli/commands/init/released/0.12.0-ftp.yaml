# Every host has the same copy of this file. After editing it, run `onemac apply` to send it to the others.
# `man onemac.yaml` describes all keys.

cluster: main

# Relative to this file. Anyone who knows the secret can join the cluster.
secret_file: secret.key

# The virtual IPs. The agent configures them, so do not assign them to an interface yourself.
vips: [192.0.2.80]

# `unicast` needs a switch that floods the VIPs' traffic to every host. `relay` works without that.
link: unicast

# A machine finds its entry by its hostname, or else by its address. `gossip` is where the other hosts send
# their heartbeats (UDP), and `interface` is where client traffic arrives.
hosts:
  - { name: a, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: b, gossip: "192.0.2.12:7953", interface: eth0 }

# A host gets a service's clients only while its check passes.
services:
  # All other ports and protocols move with tcp-21, so the whole address fails over.
  - { name: default, follows: tcp-21 }
  - name: tcp-21
    ports: [21]
    check: { type: tcp }

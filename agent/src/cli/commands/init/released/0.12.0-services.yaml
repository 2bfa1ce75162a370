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

# A host gets a service's clients only while its check passes. Other ports are shared without a check.
services:
  - name: web
    ports: [80]
    # The request names no site, so a 404 counts as healthy. To test one site, replace `status` with `host: NAME`.
    check: { type: http, status: 200-499 }
  - name: tcp-443
    ports: [443]
    check: { type: tcp }
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    # This tests that the server replies. To test its data too, use: { type: dns, query: example.org }
    check: { type: dns, query: 1.0.0.127.in-addr.arpa, record: PTR, rcode: [NOERROR, NXDOMAIN, REFUSED] }

# A starting point; `onemac init` can also write one for you.
# Copy this file to /etc/onemac/cluster.yaml and adapt it. Every host needs the same config file and the
# same secret:
#
#   onemac keygen /etc/onemac/secret.key        run once, then copy the file to the other hosts with mode 0600
#   onemac check /etc/onemac/cluster.yaml       validate the config file
#   onemac doctor /etc/onemac/cluster.yaml      look for problems on this host
#   systemctl start onemac

cluster: first                      # any name made of a-z, 0-9 and -
secret_file: secret.key             # relative to this file
vips: [192.0.2.53, "2001:db8::53"]  # the virtual IPs; do not assign them to any interface yourself

hosts:
  # `name` is the machine's hostname (or the value of --host). `gossip` is the host's own address, not a VIP.
  # `interface` is the interface that receives client traffic.
  - { name: server1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: server2, gossip: "192.0.2.12:7953", interface: eth0 }
  # This host gets twice as many clients.
  - { name: server3, gossip: "192.0.2.13:7953", interface: eth0, weight: 2 }

# Without `services`, the hosts share every port and nothing is checked. If the health check of a service fails on a
# host, that service's clients move to the other hosts, and the host keeps serving its other services.
services:
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    check: { type: dns, query: example.org }
  - name: web
    ports: [80, 443]
    check: { type: http, port: 80, path: / }

# All keys and their defaults: docs/reference/configuration.md

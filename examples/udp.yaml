# UDP services: logging (syslog) and authentication (RADIUS).
#
# `protocols` is required here, because a service defaults to TCP only. Each sender is served by
# one host, so its messages stay in order and all requests of a RADIUS client reach the same server. The hosts do not share what
# they receive, so forward the logs to a central place and keep RADIUS accounts in a shared database.
# A server must reply from the address that the request was sent to, so bind it to the VIPs explicitly. To start at boot,
# it then needs the sysctl ip_nonlocal_bind, which `onemac init` sets.

cluster: by-udp
secret_file: secret.key
vips: [192.0.2.14, "2001:db8::14"]
hosts:
  - { name: log1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: log2, gossip: "192.0.2.12:7953", interface: eth0 }
  - { name: log3, gossip: "192.0.2.13:7953", interface: eth0 }
services:
  - name: syslog
    ports: [514]
    protocols: [udp, tcp]
    check: { type: tcp }              # syslog sends no replies, so test the TCP port of the same server
  - name: radius
    ports: [1812-1813]
    protocols: [udp]
    check: { type: exec, command: [/usr/bin/pgrep, --exact, freeradius], interval: 2s, timeout: 2s }
  # Long requests, as in certificate logins, arrive as IP fragments, which belong to the service `default`.
  - { name: default, follows: radius }

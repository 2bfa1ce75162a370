cluster: web
secret_file: secret.key
vips: [192.0.2.80, "2001:db8::80"]
partition: majority
hosts:
  - { name: h1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: h2, gossip: "192.0.2.12:7946", interface: eth0 }
services:
  - { name: web, ports: [443], vips: [192.0.2.80], check: { type: https, host: www.example.org, ca: ca.pem } }
  - { name: imap, ports: [993], check: { type: tls, verify: false } }
  - { name: dns, ports: [53], protocols: [udp, tcp], check: { type: dns, query: example.org } }
  - { name: proxy, ports: [3128], check: { type: exec, command: [/usr/bin/pidof, squid] } }

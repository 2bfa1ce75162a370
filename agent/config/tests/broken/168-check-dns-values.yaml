cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53, 192.0.2.54]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0, weight: 0 }
services:
  - name: a
    ports: [1]
    check: { type: dns, query: example.org, record: aaaa, rcode: NOERR }
  - name: b
    ports: [2]
    check: { type: dns, query: example.org, rcode: NXDOMAIN, answer: 192.0.2.1 }
  - name: c
    ports: [3]
    check: { type: dns, query: example.org, answer: "2001:db8::1" }
  - name: d
    ports: [4]
    check: { type: dns, query: example.org, record: TXT, answer: "" }

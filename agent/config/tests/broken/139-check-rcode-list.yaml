cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
services:
  - name: dns
    ports: [53]
    check:
      - { type: dns, query: localhost, rcode: [] }
      - { type: dns, query: localhost, rcode: [NOERROR, refused] }
      - { type: dns, query: localhost, rcode: [NOERROR, REFUSED], answer: 127.0.0.1 }

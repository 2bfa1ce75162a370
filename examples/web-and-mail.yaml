# Web servers (nginx) and mail servers (Postfix) on the same hosts, behind one virtual IP.
#
# Each service is distributed separately: `onemac drain --service mail` moves one host's mail clients away for an upgrade, while
# its nginx keeps serving. Open TCP connections stay on their host. Both servers can listen on the wildcard address.

cluster: web-and-mail
secret_file: secret.key
vips: [198.51.100.80, "2001:db8:80::80"]
hosts:
  - { name: web1, gossip: "198.51.100.81:7953", interface: eth0 }
  - { name: web2, gossip: "198.51.100.82:7953", interface: eth0 }
  - { name: web3, gossip: "198.51.100.83:7953", interface: eth0 }
services:
  - name: web
    ports: [80, 443]
    check: { type: http, status: 200-499, interval: 2s, timeout: 2s }
  - name: mail
    ports: [25, 465, 587]
    check: { type: smtp, interval: 5s, timeout: 5s }    # Postfix logs every check

# The smallest cluster: two web servers, one virtual IP, and default settings.

cluster: pair
secret_file: secret.key
vips: [198.51.100.80]
hosts:
  - { name: web1, gossip: "198.51.100.81:7953", interface: eth0 }
  - { name: web2, gossip: "198.51.100.82:7953", interface: eth0 }
services:
  - { name: default, follows: web }    # all other ports fail over with the web server
  - name: web
    ports: [80, 443]
    check: { type: http, status: 200-499 }

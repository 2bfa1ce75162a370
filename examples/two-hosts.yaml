# The smallest cluster: two hosts, one virtual IP, and default settings.

cluster: pair
secret_file: secret.key
vips: [198.51.100.80]
hosts:
  - { name: web1, gossip: "198.51.100.81:7953", interface: eth0 }
  - { name: web2, gossip: "198.51.100.82:7953", interface: eth0 }

cluster: a
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: lb1, gossip: "ADDRESS-OF-lb1:7953", interface: eth0 }

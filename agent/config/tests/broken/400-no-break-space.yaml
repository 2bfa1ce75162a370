# A comment may have one.
cluster: a
vips​: [192.0.2.53]
secret_file: s
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]

cluster: a
vips: [192.0.2.053/24, "[2001:db8::53]/64", "::ffff:192.0.2.54/120"]
secret_file: s
hosts: [{ name: a, gossip: "192.0.2.11:7953", interface: eth0 }]

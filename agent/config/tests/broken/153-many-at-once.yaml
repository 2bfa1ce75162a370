# Ten mistakes, each told, in the order of the file.
cluster: Ns_Ams
secret_file: secret.key
vips: [192.0.2.53/42, 192.0.2.54]
heartbeat: 100ms
slices: 1000
timing:
  lease: 800
hosts:
  - name: ns1
    gossip: 192.0.2.11
    iface: eth0
  - name: ns1
    gossip: 192.0.2.12:7946
    interface: eth0
    weigth: 200

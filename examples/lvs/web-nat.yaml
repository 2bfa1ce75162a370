# Web and FTP servers behind one NAT director, which must be their default gateway. One server listens on a different port.
#
# For FTP data connections, run on the director: modprobe ip_vs_ftp

cluster: web-nat
secret_file: secret.key
vips: [202.103.106.5]
hosts:
  - { name: d1, gossip: "202.103.106.11:7953", interface: eth0 }
services:
  - name: web
    ports: [80]
    backends:
      method: nat
      engine: ipvs
      scheduler: wlc
      servers:
        - { address: 172.16.0.2 }
        - { address: 172.16.0.3, port: 8000, weight: 2 }
      check: { type: http, status: 200-499, interval: 2s, timeout: 2s }
  - name: ftp
    ports: [21]
    backends:
      method: nat
      engine: ipvs
      scheduler: wrr
      servers:
        - { address: 172.16.0.3 }
      check: { type: tcp, interval: 2s, timeout: 2s }

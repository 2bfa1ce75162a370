# Web and FTP servers with direct routing, behind several directors. A client uses the same server for HTTP, HTTPS and FTP,
# including active and passive FTP data connections.
#
# On each server: onemac realserver apply web-ftp-direct.yaml --service web-ftp
# and in vsftpd.conf: pasv_min_port=30000, pasv_max_port=30099

cluster: web-ftp-direct
secret_file: secret.key
vips: [202.103.106.5]
hosts:
  - { name: d1, gossip: "202.103.106.11:7953", interface: eth0 }
  - { name: d2, gossip: "202.103.106.12:7953", interface: eth0 }
services:
  - { name: default }                     # a drain keeps connections to the other ports, such as SSH
  - name: web-ftp
    ports: [20, 21, 80, 443, 30000-30099]
    backends:
      method: direct
      engine: ipvs
      scheduler: rr
      persistence: 300s
      fwmark: 7                           # one virtual service: ipvsadm -f 7
      servers:
        - { address: 202.103.106.2 }
        - { address: 202.103.106.3 }
      check: { type: http, port: 80, status: 200-499, interval: 2s, timeout: 2s }

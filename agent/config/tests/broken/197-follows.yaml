cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }
services:
  - { name: ftp, ports: [21], follows: default }
  - { name: data, ports: [4000], follows: ftp }
  - { name: self, ports: [1], follows: self }
  - { name: tftp, ports: [69], follows: defualt }
  - { name: sip, ports: [5060], follows: ftp-data, mode: single, affinity: network }
  - { name: many, ports: [80], affinity: client-port }
  - { name: more, ports: [81], follows: many }
  - { name: late, ports: [82], follows: default, preempt_delay: 5s }
  - { name: imaps, ports: [993], follows: imap }

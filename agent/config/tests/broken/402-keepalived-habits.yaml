cluster: a
secret_file: s
vips: [192.0.2.53]
hosts:
  - { name: a, gossip: "192.0.2.11:7953", interface: eth0, priority: 150 }
  - { name: b, gossip: "192.0.2.12:7953", interface: eth0 }
services:
  - name: web
    ports: [80]
    mode: active/standby
    nopreempt: true
    track_script: nginx
    notify_master: /usr/local/bin/start
    check:
      type: https
      retries: 3
      weight: -20
      noverify: true
      headers: ["Accept: text/html"]
  - name: app
    ports: [8080]
    mode: active-active
    backends: { method: direct, servers: [{ address: 192.0.2.21, backup: true }] }
router_id: lb1

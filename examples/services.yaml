# Several services, each with its own health check and its own distribution of clients. A host whose web server is unhealthy gives
# up ports 80 and 443 but keeps serving DNS. Other ports and ping belong to the implicit service `default`.

cluster: mixed-services
secret_file: secret.key
vips: [192.0.2.53, "2001:db8::53"]
hosts:
  - { name: n1, gossip: "192.0.2.11:7953", interface: eth0 }
  - { name: n2, gossip: "192.0.2.12:7953", interface: eth0 }
  - { name: n3, gossip: "192.0.2.13:7953", interface: eth0 }
services:
  - name: dns
    ports: [53]
    protocols: [udp, tcp]
    check: { type: dns, query: example.org, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: web
    ports: [80, 443]
    hosts: [n1, { name: n2, weight: 3 }]    # n3 has no web server
    check: { type: http, port: 80, path: /healthz, host: www.example.org, status: 200 }
  - name: upload
    ports: [8000-8010]
    mode: single                            # active/standby: the first healthy host in the list serves
    hosts: [n2, n1]
    preempt: true                           # fail back to n2 when it recovers
    check: { type: tcp }

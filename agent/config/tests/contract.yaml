cluster: ns-ams                     # [a-z0-9-], 1..32
secret_file: secret.key             # relative to this file; 32 bytes in hex (onemac keygen); 0600
vips: [192.0.2.53, "2001:db8::53"]
mac: auto                           # or 02:bf:…; link: unicast | multicast | igmp
link: unicast
slices: 1024
affinity: client                    # client | network (/24, /64) | client-port
partition: serve                    # serve | majority
timing:                             # every value optional
  heartbeat: 100ms
  lease: 800ms
  drain_timeout: 10m
hosts:
  - name: ns1                       # --host, else the machine's hostname
    gossip: 192.0.2.11:7946
    interface: eth0
    weight: 1                       # 0..100, default 1
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }
metrics: { listen: "127.0.0.1:9946" }   # optional: Prometheus text and the read-only page
xdp: off                            # off | auto | native | generic
on_event: [/usr/local/sbin/page-me] # optional: argv, one event as JSON on its standard input
services:                           # optional; without it one service "default" takes every port
  - name: dns
    ports: [53]
    protocols: [udp, tcp]           # default [tcp]
    mode: shared                    # shared | single | off
    hosts: [ns1, { name: ns2, weight: 3 }]   # who may serve, most preferred first; default: all, own weights
    preempt: false                  # single: whether a preferred host that returns takes over again
    affinity: client                # client | network | client-port; default: the file's
    track: auto                     # auto | always | never: conntrack for this service
    vips: [192.0.2.53]              # which of the shared addresses; default all
    all_failed: serve               # serve | silent: when every eligible host is ill
    check: { type: dns, query: example.org, rcode: NOERROR, interval: 1s, timeout: 500ms, fall: 3, rise: 2 }
  - name: web
    ports: [80, 443]
    check: { type: http, port: 80, path: /healthz }      # tcp | tls | http | https | dns | smtp | exec
  - name: vpn
    ports: [51820]
    protocols: [udp]
    check: { type: exec, command: [/usr/bin/wg, show, wg0], user: nobody }
  - name: mail
    ports: [25]
    backends:                       # director mode
      method: nat                   # nat | direct | tunnel
      engine: auto                  # ipvs | nft | auto
      scheduler: mh                 # rr wrr lc wlc lblc lblcr dh sh mh sed nq fo ovf
      flags: [sh-port]              # the scheduler's and service's, as ipvsadm names them
      persistence: 300s
      netmask: 255.255.255.0        # of persistence
      fwmark: 7                     # one IPVS service for all of the service's ports
      gateway: { address: 10.0.0.254, interface: eth1 }   # nat: the shared address the servers route back by
      snat: false                   # nat, where they can not
      quorum: 1
      sorry: { address: 192.0.2.99 }
      slow_start: 30s
      servers:
        - { address: 192.0.2.21, weight: 2, u_threshold: 5000, l_threshold: 4000 }
        - { address: 192.0.2.22, port: 2525 }   # port only with nat
        - { address: local }                    # the director itself
      check: { type: smtp }

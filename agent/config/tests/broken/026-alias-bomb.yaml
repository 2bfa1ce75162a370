cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
a: &a [x, x, x, x, x, x, x, x, x, x]
b: &b [*a, *a, *a, *a, *a, *a, *a, *a, *a, *a]
c: &c [*b, *b, *b, *b, *b, *b, *b, *b, *b, *b]
d: &d [*c, *c, *c, *c, *c, *c, *c, *c, *c, *c]
e: &e [*d, *d, *d, *d, *d, *d, *d, *d, *d, *d]
f: &f [*e, *e, *e, *e, *e, *e, *e, *e, *e, *e]
g: &g [*f, *f, *f, *f, *f, *f, *f, *f, *f, *f]
hosts:
  - { name: ns1, gossip: "192.0.2.11:7946", interface: eth0 }
  - { name: ns2, gossip: "192.0.2.12:7946", interface: eth0 }

cluster: ns-ams
secret_file: secret.key
vips: [192.0.2.53]
hosts: [ns1, ns2]

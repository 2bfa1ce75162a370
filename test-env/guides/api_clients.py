"""Sends requests to the Kubernetes API from several client addresses, each on a new connection and without retries.

Usage: api_clients.py VIP CA-FILE CLIENT-CERTIFICATE-FILE ADDRESS...
Goes through the addresses at least once, and repeats that until standard input is closed. After each round, prints a
JSON list that has, for each request, the name of the node that replied or an error message.
"""

import http.client
import json
import select
import ssl
import sys
from typing import Any

TIMEOUT_S = 10
PAUSE_S = 0.1


def request(vip: str, address: str, context: ssl.SSLContext) -> str:
    connection = http.client.HTTPSConnection(vip, 6443, timeout=TIMEOUT_S, source_address=(address, 0), context=context)
    try:
        connection.request("GET", "/api/v1/namespaces/default")
        # kubeadm puts the node's name into its API server's certificate.
        certificate: Any = connection.sock.getpeercert()
        names = [name for _, name in certificate["subjectAltName"]]
        response = connection.getresponse()
        response.read()
        return next(name for name in names if name.startswith("cp")) if response.status == 200 else response.reason
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    finally:
        connection.close()


def main(vip: str, ca: str, certificate: str, *addresses: str) -> None:
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(certificate)
    while True:
        print(json.dumps([request(vip, address, context) for address in addresses]), flush=True)
        if select.select([sys.stdin], [], [], PAUSE_S)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])

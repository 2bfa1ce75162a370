"""A UDP server that replies with its name, and clients that keep their source ports.

Usage: udp.py serve VIP NAME, or udp.py query VIP
"""

import socket
import sys

PORT = 5300


def serve(vip: str, name: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((vip, PORT))
        while True:
            _, client = server.recvfrom(64)
            server.sendto(name.encode(), client)


def query(vip: str, source: str) -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.bind((source, PORT))
        client.settimeout(10)
        client.sendto(b"?", (vip, PORT))
        return client.recv(64).decode()


if sys.argv[1] == "serve":
    serve(sys.argv[2], sys.argv[3])
else:
    print(*sorted({query(sys.argv[2], f"198.18.0.{number}") for number in range(1, 21)}))

"""Bulk TCP for test-env/vm.d/nics.

bulk.py server NAME                 sends NAME, and then echoes each block
bulk.py clients HOSTS [COMMAND...]  checks the echoes and which hosts serve; runs COMMAND after connecting
"""

import os
import socket
import subprocess
import sys
import threading
import time

PORT = 7008
BLOCK = os.urandom(256 << 10)
TIMEOUT_S = 60
# Merged packets that a relay cannot send on make TCP retransmit most of the data. A few retransmissions are normal.
RETRANSMITTED_SEGMENTS_MAX = 100
# The position of tcpi_total_retrans in struct tcp_info.
TOTAL_RETRANS = slice(100, 104)


def echo(connection: socket.socket, name: str) -> None:
    with connection, connection.makefile("rb") as reader:
        connection.sendall(name.encode() + b"\n")
        while block := reader.read(len(BLOCK)):
            connection.sendall(block)


def serve(name: str) -> None:
    listener = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        threading.Thread(target=echo, args=(listener.accept()[0], name), daemon=True).start()


def transfer(connection: socket.socket) -> None:
    connection.sendall(BLOCK)
    if connection.makefile("rb").read(len(BLOCK)) != BLOCK:
        sys.exit(f"{connection.getsockname()[0]}: the echo differs")
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TOTAL_RETRANS.stop)
    retransmitted = int.from_bytes(info[TOTAL_RETRANS], sys.byteorder)
    if retransmitted > RETRANSMITTED_SEGMENTS_MAX:
        sys.exit(f"{connection.getsockname()[0]}: {retransmitted} segments were retransmitted")


def run_clients(expected: str, command: list[str]) -> None:
    connections = [
        socket.create_connection((f"{prefix}53", PORT), TIMEOUT_S, (f"{prefix}{n}", 0))
        for prefix in ("192.0.2.", "2001:db8::")
        for n in range(100, 108)
    ]
    hosts = ",".join(sorted({it.makefile("r").readline().strip() for it in connections}))
    if hosts != expected:
        sys.exit(f"served by {hosts} instead of {expected}")
    if command:
        subprocess.run(command, check=True)
        # Transfer data both while the slices move and afterwards.
        for connection in connections:
            transfer(connection)
        time.sleep(3)
    for connection in connections:
        transfer(connection)


if __name__ == "__main__":
    if sys.argv[1] == "server":
        serve(sys.argv[2])
    else:
        run_clients(sys.argv[2], sys.argv[3:])

"""Stand-ins for ssh, scp and systemctl, with which a command on one machine of the lab reaches the others.

A machine cannot enter the PID namespace of another. The stand-ins therefore pass their arguments through a Unix socket to the test, which
carries them out. Run as a script, this file is the stand-in.
"""

import json
import pathlib
import shlex
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Callable

from lab import Lab, Machine

SOCKET = "remote.sock"
# The exit code of ssh if it cannot connect.
UNREACHABLE = 255

Outcome = tuple[int, str]


class Remote:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        # Every command line that a stand-in has received.
        self.log: list[str] = []
        # Decides whether the connection for a command line fails.
        self.fails: Callable[[str], bool] = lambda _: False

        for program in "ssh", "scp", "systemctl":
            stand_in = lab.directory / program
            stand_in.write_text(f'#!/bin/sh\nexec {sys.executable} -B {__file__} {lab.directory / SOCKET} {program} "$@"\n')
            stand_in.chmod(0o755)
        self.serve()

    def serve(self) -> None:
        carry_out = self.carry_out

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                caller, words = json.loads(self.rfile.readline())
                self.wfile.write(json.dumps(carry_out(caller, words)).encode())

        server = socketserver.ThreadingUnixStreamServer(str(self.lab.directory / SOCKET), Handler)
        self.lab.cleanup.enter_context(server)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.lab.cleanup.callback(server.shutdown)

    def carry_out(self, caller: str, words: list[str]) -> Outcome:
        line = " ".join(words)
        self.log.append(line)
        if self.fails(line):
            return UNREACHABLE, f"{words[0]}: lost connection\n"

        machine = self.lab.machines[caller]
        match words:
            case ["ssh", host, command]:
                result = self.lab.machines[host].attempt(command)
                return result.returncode, result.stdout + result.stderr
            case ["scp", "-p", *sources, destination]:
                host, path = destination.split(":")
                for source in sources:
                    copy(machine, source, self.lab.machines[host], path)
                return 0, ""
            case ["systemctl", "enable", "--now", service]:
                if service not in machine.services:
                    machine.start(service)
                return 0, ""
            case _:
                return 2, f"the stand-in does not know `{line}`\n"


def copy(sender: Machine, source: str, receiver: Machine, destination: str) -> None:
    """Copies a file with its mode. A destination that ends in a slash is a directory."""
    if destination.endswith("/"):
        destination += pathlib.Path(source).name

    mode = sender.run(f"stat --format %a {shlex.quote(source)}").strip()
    contents = sender.run(f"cat {shlex.quote(source)}")
    install = receiver.command(f"install -m {mode} /dev/stdin {shlex.quote(destination)}")
    subprocess.run(install, input=contents, text=True, check=True)


def main() -> None:
    path, *words = sys.argv[1:]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        connection.sendall(json.dumps([socket.gethostname(), words]).encode() + b"\n")
        exit_code, output = json.load(connection.makefile())

    print(output, end="")
    sys.exit(exit_code)


if __name__ == "__main__":
    main()

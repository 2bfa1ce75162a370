#!/usr/bin/env python3
"""Runs docs/how-to/kubernetes.md on three control plane nodes in network namespaces. test-env/release-tests/kubernetes calls this."""

import argparse
import base64
import collections
import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

import guides
from control_plane import ETCD, ControlPlane
from lab import ADDRESSES, CLIENTS, TIMEOUT_S, VIP, Lab, Machine, expect, wait_for

NODES = {"cp1", "cp2", "cp3"}
IMPORT, SECRET, INSTALL, _, STATUS, DRAIN, RESUME, *_INGRESS = guides.commands("kubernetes.md")
(CONFIG,) = guides.fenced(guides.sections("kubernetes.md")["Set up the nodes"], "yaml")
(PING_SETTING,) = guides.blocks("kubernetes.md", "text")


class Cluster:
    def __init__(self, lab: Lab, release: pathlib.Path) -> None:
        self.lab = lab
        self.plane = ControlPlane(lab, release)
        self.client = lab.machines["router"]
        os.environ["KUBECONFIG"] = str(self.plane.pki / "super-admin.conf")
        os.environ["KUBECACHEDIR"] = str(lab.directory / "cache")

    def add_node(self, name: str, proxy_mode: str) -> Machine:
        node = self.plane.boot(name)
        node.run(f"cd {self.plane.release} && {IMPORT}")
        if name == "cp1":
            node.run(SECRET)
        else:
            shutil.copy(self.lab.machines["cp1"].etc / "secret.key", node.etc)
        (node.etc / "cluster.yaml").write_text(CONFIG)
        node.run(f"cd {guides.ROOT}/examples/containers && {INSTALL}")
        self.plane.join(node, proxy_mode)
        return node

    def requests(self) -> str:
        """Returns the command that runs api_clients.py."""
        pki = self.plane.pki
        parts = re.findall(r"client-\w+-data: (\S+)", (pki / "super-admin.conf").read_text())
        (self.lab.directory / "admin.pem").write_bytes(b"".join(map(base64.b64decode, parts)))
        files = f"{pki}/ca.crt {self.lab.directory}/admin.pem"
        return f"{sys.executable} {guides.ROOT}/test-env/guides/api_clients.py {VIP} {files} {' '.join(CLIENTS)}"

    def wait_until_served_by(self, nodes: set[str]) -> None:
        def is_served() -> bool:
            # While the VIP is down, a round of requests would take a long time.
            if self.client.attempt(f"curl --silent --insecure --max-time 2 https://{VIP}:6443/").returncode != 0:
                return False
            return set(json.loads(self.client.run(f"{self.requests()} </dev/null"))) == nodes

        wait_for(f"replies from {sorted(nodes)}", is_served)

    def wait_for_success(self, machine: Machine, line: str) -> None:
        wait_for(f"`{line}` on {machine.name}", lambda: machine.attempt(line).returncode == 0)

    @contextlib.contextmanager
    def losing_no_request(self, what: str) -> Iterator[None]:
        command = self.client.command(self.requests())
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:
            first = clients.stdout.readline() if clients.stdout else ""
            yield
            rounds = [first, *clients.communicate(timeout=TIMEOUT_S)[0].splitlines()]
        replies = collections.Counter(reply for line in rounds for reply in json.loads(line))
        expect(f"{what} loses none of {replies.total()} requests", set(replies) == NODES, replies)

    def watch(self, setting: str = "") -> subprocess.Popen[str]:
        """Starts a watch on which nothing happens. It ends when its connection does."""
        command = self.client.command(f"{setting.strip()} exec kubectl get namespace default --watch --output name -v 6")
        watch = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        if not any("watch=true" in line and "200 OK" in line for line in watch.stderr or []):
            raise SystemExit("kubectl could not start a watch")
        return watch

    def node_of_watches(self) -> Machine:
        """Returns the node to which kubectl is connected."""
        connections = f"ss --no-header --tcp state established dst {ADDRESSES['router']}"
        (node,) = (self.lab.machines[name] for name in NODES if self.lab.machines[name].run(connections))
        return node


def bootstrap(cluster: Cluster) -> None:
    cluster.add_node("cp1", "iptables")
    cluster.wait_until_served_by({"cp1"})
    print("ok      the first node serves the VIP alone", flush=True)
    cluster.add_node("cp2", "iptables")
    cluster.wait_until_served_by({"cp1", "cp2"})
    cluster.add_node("cp3", "nftables")
    cluster.wait_until_served_by(NODES)
    for name in sorted(NODES):
        cluster.wait_for_success(cluster.client, f"kubectl -n kube-system wait --for condition=Ready pod/onemac-{name}")
        for address in f"{VIP}:6443", "10.96.0.1":
            cluster.wait_for_success(cluster.lab.machines[name], f"curl -fsk --max-time 2 https://{address}/readyz")
    print("ok      three pods are ready, and each node reaches the API through the VIP and through kube-proxy", flush=True)
    cluster.wait_for_success(cluster.client, STATUS.replace("status", "doctor"))
    status = cluster.client.run(STATUS)
    expect("the status has no warning", "\n!" not in status, status)


def drain(cluster: Cluster) -> None:
    watch = cluster.watch()
    node = cluster.node_of_watches()
    with cluster.losing_no_request("a drain"):
        cluster.client.run(DRAIN.replace("cp2", node.name))
        cluster.wait_until_served_by(NODES - {node.name})
        expect("a watch stays open on the drained node", watch.poll() is None)
        cluster.client.run(RESUME.replace("cp2", node.name))
        cluster.wait_until_served_by(NODES)
    cluster.client.run("kill $(pidof kubectl)")
    watch.wait(TIMEOUT_S)


def restart_api_server(cluster: Cluster, node: Machine) -> None:
    with cluster.losing_no_request("restarting an API server without a drain"):
        node.stop("kube-apiserver")
        cluster.plane.start_api_server(node)
        cluster.wait_until_served_by(NODES)


def update_image(cluster: Cluster, node: Machine) -> None:
    manifest, new = "/etc/kubernetes/manifests/onemac.yaml", "localhost/onemac:next"
    (old,) = re.findall(r"image: (\S+)", node.run(f"cat {manifest}"))
    with cluster.losing_no_request("an image update"):
        node.run(f"ctr --namespace k8s.io images tag {old} {new}")
        node.run(f"sed 's,{old},{new},' {manifest} >/etc/kubernetes/new && mv /etc/kubernetes/new {manifest}")
        # The kubelet publishes the new pod only after the old one has exited.
        pod = f"kubectl -n kube-system get pod onemac-{node.name} --output jsonpath={{.spec.containers[0].image}}"
        cluster.wait_for_success(cluster.client, f"{pod} | grep {new}")
        cluster.wait_until_served_by(NODES)


def cut_off_etcd(cluster: Cluster, node: Machine) -> None:
    node.run(f"ip route add unreachable {ETCD}")
    cluster.wait_until_served_by(NODES - {node.name})
    is_listening = node.attempt("curl --fail --silent --insecure https://127.0.0.1:6443/version").returncode == 0
    expect("an API server that responds but cannot reach etcd is taken out of service", is_listening)
    node.run(f"ip route del unreachable {ETCD}")
    cluster.wait_until_served_by(NODES)


def cut_power(cluster: Cluster) -> set[str]:
    """Returns the remaining nodes."""
    default, tuned = cluster.watch(), cluster.watch(PING_SETTING)
    failed = cluster.node_of_watches().name
    start = time.monotonic()
    cluster.lab.cut_power(failed)
    tuned.communicate(timeout=TIMEOUT_S)
    expect(f"after a power cut, a watch with the setting ends in {time.monotonic() - start:.1f} s", default.poll() is None)
    default.communicate(timeout=TIMEOUT_S)
    print(f"ok      a watch without it ends in {time.monotonic() - start:.1f} s", flush=True)
    cluster.wait_until_served_by(NODES - {failed})
    return NODES - {failed}


def remove_pod(cluster: Cluster, node: Machine, other: str) -> None:
    node.run("rm /etc/kubernetes/manifests/onemac.yaml")
    cluster.wait_until_served_by({other})
    wait_for("the pod to clean up", lambda: "onemac" not in node.run("ip link; nft list tables"))
    print("ok      a removed pod hands its clients over and leaves nothing behind", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=pathlib.Path, help="the directory that has the image")
    release = parser.parse_args().release.resolve(strict=True)
    with contextlib.ExitStack() as cleanup:
        lab = Lab(pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        with lab.logs_on_failure():
            cluster = Cluster(lab, release)
            bootstrap(cluster)
            drain(cluster)
            restart_api_server(cluster, lab.machines["cp2"])
            update_image(cluster, lab.machines["cp1"])
            cut_off_etcd(cluster, lab.machines["cp3"])
            leaving, staying = sorted(cut_power(cluster))
            remove_pod(cluster, lab.machines[leaving], staying)


if __name__ == "__main__":
    main()

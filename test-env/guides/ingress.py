#!/usr/bin/env python3
"""Runs the ingress of docs/how-to/kubernetes.md with an API server and kube-proxy. test-env/release-tests/kubernetes calls this.

There is no kubelet: pods are network namespaces, and this script maintains their EndpointSlice.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import secrets
import shlex
import subprocess
import tempfile
from collections.abc import Iterator

import guides
from lab import (
    ADDRESSES,
    CLIENTS,
    TIMEOUT_S,
    VIP,
    Lab,
    Machine,
    expect,
    use_binary,
    wait_for,
)

GUIDE = guides.sections("kubernetes.md")["A VIP for an ingress"]
(CONFIG,) = guides.fenced(GUIDE, "yaml")
(COMMANDS,) = guides.fenced(GUIDE, "sh")
(NFTABLES_OPTION,) = re.findall(r"`(--nodeport-addresses=\S+)`", GUIDE)
PROXY_MODES = {"web1": "iptables", "web2": "nftables", "web3": "nftables"}
POD_NETWORKS = {"web1": "10.244.1", "web2": "10.244.2", "web3": "10.244.3"}
FETCH = f"curl --silent --max-time 5 http://{VIP}/"
NGINX_CONF = """daemon off; master_process off; pid /run/nginx.pid; events {}
http { access_log off; server { location / { return 200 "$hostname\\n"; } location /client { return 200 $remote_addr; } } }
"""


class Cluster:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.client = lab.machines["router"]
        self.secret = secrets.token_hex(32)
        self.pod_addresses: dict[str, str] = {}
        self.endpoints: dict[str, dict[str, object]] = {}

    def start_api_server(self) -> None:
        server = self.lab.boot("cp1")
        token = secrets.token_hex(16)
        server.run(f"echo {token},admin,admin,system:masters >/run/tokens && openssl genrsa -out /run/key")
        server.spawn("etcd", "etcd --data-dir /run/etcd")
        server.spawn(
            "kube-apiserver",
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir /run/certs --token-auth-file /run/tokens"
            " --service-cluster-ip-range 10.96.0.0/16 --service-account-issuer lab"
            " --service-account-key-file /run/key --service-account-signing-key-file /run/key",
        )

        os.environ["KUBECONFIG"] = str(self.lab.directory / "kubeconfig")
        os.environ["KUBECACHEDIR"] = str(self.lab.directory / "cache")
        self.client.run(f"kubectl config set-cluster lab --server https://{ADDRESSES['cp1']}:6443 --insecure-skip-tls-verify")
        self.client.run(f"kubectl config set-credentials admin --token {token}")
        self.client.run("kubectl config set-context lab --cluster lab --user admin && kubectl config use-context lab")

        ready = f"curl -fsk --max-time 5 --oauth2-bearer {token} https://127.0.0.1:6443/readyz"
        wait_for("the API server", lambda: server.attempt(ready).returncode == 0)

    def apply(self, resource: dict[str, object]) -> None:
        self.client.run(f"echo {shlex.quote(json.dumps(resource))} | kubectl apply --validate=false -f -")

    def add_node(self, name: str) -> None:
        node = self.lab.boot(name)
        node.run("sysctl -w net.ipv4.ip_forward=1")
        for other in POD_NETWORKS.keys() - {name}:
            node.run(f"ip route add {POD_NETWORKS[other]}.0/24 via {ADDRESSES[other]}")

        status = {"addresses": [{"type": "InternalIP", "address": ADDRESSES[name]}]}
        self.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status})
        # The size of the conntrack table is not namespaced.
        options = f"--proxy-mode {PROXY_MODES[name]} --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0"
        if PROXY_MODES[name] == "nftables":
            options += f" {NFTABLES_OPTION}"
        node.spawn("kube-proxy", f"kube-proxy --kubeconfig $KUBECONFIG {options}")

        (node.etc / "cluster.yaml").write_text(CONFIG)
        node.run(f"umask 077 && echo {self.secret} >/etc/onemac/secret.key")
        node.start("onemac")

    def add_pod(self, name: str, node: Machine) -> Machine:
        pod = self.lab.create(name)
        gateway = f"{POD_NETWORKS[node.name]}.1"
        address = f"{POD_NETWORKS[node.name]}.{len(self.pod_addresses) + 2}"
        self.pod_addresses[name] = address

        link = f"ip link add name {name} up type veth peer name eth0 netns {pod.init}"
        subprocess.run(["nsenter", f"--target={node.init}", "--net", *link.split()], check=True)
        node.run(f"ip address add {gateway} peer {address} dev {name}")
        pod.run(f"ip link set eth0 up && ip address add {address} peer {gateway} dev eth0 && ip route add default via {gateway}")
        return pod

    def add_ingress_pod(self, name: str, node: str) -> None:
        pod = self.add_pod(name, self.lab.machines[node])
        pod.run("for place in /run /var/lib/nginx /var/log/nginx; do mount -t tmpfs none $place; done")
        (pod.etc / "nginx.conf").write_text(NGINX_CONF)
        pod.spawn("nginx", f"nginx -c {pod.etc}/nginx.conf")
        wait_for(f"nginx in {name}", lambda: pod.attempt("curl --silent http://127.0.0.1/").returncode == 0)

        self.endpoints[name] = {"addresses": [self.pod_addresses[name]], "nodeName": node, "conditions": {"ready": True}}
        self.publish_endpoints()

    def terminate(self, name: str) -> None:
        """Lets the pod serve until its clients have moved, as a preStop hook does."""
        self.endpoints[name]["conditions"] = {"ready": False, "serving": True, "terminating": True}
        self.publish_endpoints()
        self.lab.wait_until_served_by(self.endpoints.keys() - {name})

        del self.endpoints[name]
        self.publish_endpoints()
        self.lab.machines[name].power_off()

    def publish_endpoints(self) -> None:
        self.apply(
            {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": {"name": "ingress", "labels": {"kubernetes.io/service-name": "ingress"}},
                "addressType": "IPv4",
                "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
                "endpoints": list(self.endpoints.values()),
            }
        )

    @contextlib.contextmanager
    def losing_no_request(self, what: str) -> Iterator[None]:
        running = self.lab.directory / "running"
        running.touch()
        one_round = f"for client in {' '.join(CLIENTS)}; do {FETCH} --interface $client || echo lost; sleep 0.05; done"
        command = self.client.command(f"while [ -e {running} ]; do {one_round}; done")

        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as clients:
            try:
                yield
            finally:
                running.unlink()
            replies = clients.communicate(timeout=TIMEOUT_S)[0].split()
        expect(f"{what} loses none of {len(replies)} requests", bool(replies) and "lost" not in replies, replies)


def set_up(cluster: Cluster) -> None:
    cluster.start_api_server()
    for command in COMMANDS.splitlines():
        cluster.client.run(f"cd {guides.ROOT}/examples/containers && {command}")
    for node in PROXY_MODES:
        cluster.add_node(node)
        cluster.add_ingress_pod(f"old-{node}", node)

    cluster.lab.wait_until_served_by(set(cluster.endpoints))
    seen = [cluster.client.run(f"{FETCH}client --interface {client}") for client in CLIENTS]
    expect("three pods share the clients, and see their addresses", seen == CLIENTS, seen)


def check_node_without_endpoint(cluster: Cluster, node: Machine) -> None:
    for caller in cluster.add_pod(f"app-{node.name}", node), node:
        # The agent blocks a new interface until it has examined it.
        reply = caller.run(f"{FETCH} --retry 3").strip()
        expect(f"{caller.name} reaches a pod on another node", reply in cluster.endpoints, reply)

    wait_for(f"the status OK on {node.name}", lambda: node.attempt("onemac status --nagios").returncode == 0)
    node.run("onemac doctor")
    status = node.run("onemac status")
    expect("a node without an endpoint causes no warning", "no local endpoint" in status and "\n!" not in status, status)


def replace_pod(cluster: Cluster, node: str) -> None:
    with cluster.losing_no_request(f"replacing a pod in {PROXY_MODES[node]} mode"):
        cluster.terminate(f"old-{node}")
        check_node_without_endpoint(cluster, cluster.lab.machines[node])
        cluster.add_ingress_pod(f"new-{node}", node)
        cluster.lab.wait_until_served_by(set(cluster.endpoints))


def cut_power(lab: Lab) -> None:
    lab.cut_power("cp1")
    lab.cut_power("web3")
    lab.wait_until_served_by({"new-web1", "new-web2"})
    print("ok      nodes in both modes take over after a power cut, without the API server", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path, help="the onemac binary")
    binary = parser.parse_args().binary

    with contextlib.ExitStack() as cleanup:
        directory = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        use_binary(binary, directory)
        lab = Lab(directory, cleanup)
        with lab.logs_on_failure():
            cluster = Cluster(lab)
            set_up(cluster)
            replace_pod(cluster, "web1")
            replace_pod(cluster, "web2")
            cut_power(lab)


if __name__ == "__main__":
    main()

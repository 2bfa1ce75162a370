"""Kubernetes control plane nodes for the lab: containerd, a kubelet, an API server and kube-proxy on each."""

import json
import os
import pathlib
import re
import shlex
import subprocess

from guides import ROOT
from lab import ADDRESSES, VIP, Lab, Machine, wait_for

ETCD = ADDRESSES["real1"]
KUBECONFIG = "/etc/kubernetes/super-admin.conf"
SHUTDOWN_OPTIONS = re.findall(r"`--(shutdown-\S+)=(\S+)`", (ROOT / "docs/how-to/kubernetes.md").read_text())
PAUSE_IMAGE = "localhost/pause:1"
# The nodes have no cgroup controllers, so that they cannot change the real machine's resource limits.
CONTAINERD_CONF = f"""version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
containerd.snapshotter = "native"
"""
KUBELET_CONF = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "staticPodPath": "/etc/kubernetes/manifests",
    "authentication": {"x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "localStorageCapacityIsolation": False,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    "featureGates": {"KubeletInUserNamespace": True},
}
# The kubelet sets these, and they are not namespaced. It gets ordinary files instead.
GLOBAL_SYSCTLS = "vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max*"
# Runs a command in the node's own cgroup, which it sees as the root.
IN_CGROUP = """sh -c 'echo 0 >/sys/fs/cgroup/cgroup.procs && exec unshare --cgroup "$@"' -"""


class ControlPlane:
    def __init__(self, lab: Lab, release: pathlib.Path) -> None:
        self.lab = lab
        self.release = release
        self.pki = lab.directory / "pki"
        self.pki.mkdir()
        self.cgroup = self.create_cgroup()
        self.build_pause_image()
        url = f"http://{ETCD}:2379"
        options = f"--data-dir /run/etcd --listen-client-urls {url} --advertise-client-urls {url}"
        lab.boot("real1").spawn("etcd", f"etcd {options}")

    def create_cgroup(self) -> pathlib.Path:
        mount = subprocess.check_output(["findmnt", "-nf", "-t", "cgroup2", "-o", "TARGET"], text=True).strip()
        cgroup = pathlib.Path(mount, f"onemac-kubernetes-{os.getpid()}")
        cgroup.mkdir()
        # This runs after the nodes have been powered off, because they are created later.
        self.lab.cleanup.callback(subprocess.run, ["find", str(cgroup), "-depth", "-type", "d", "-delete"], check=True)
        return cgroup

    def build_pause_image(self) -> None:
        """Every pod needs an image that only sleeps. This one is made from onemac's, so that nothing is pulled."""
        work = self.lab.directory
        podman = f"podman --root {work}/storage --runroot {work}/run --storage-driver vfs"
        podman += " --cgroup-manager cgroupfs --events-backend none"
        (image,) = self.release.glob("*.oci.tar")
        (work / "Containerfile").write_text(f'FROM oci-archive:{image}\nENTRYPOINT ["sleep", "infinity"]\nCMD []\n')
        build = f"{podman} build --tag {PAUSE_IMAGE} --file {work}/Containerfile {self.pki}"
        save = f"{podman} save --format oci-archive --output {work}/pause.tar {PAUSE_IMAGE}"
        result = subprocess.run(f"{build} && {save}", shell=True, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise SystemExit(f"cannot build the pause image:\n{result.stderr}")

    def boot(self, name: str) -> Machine:
        """Boots a node that runs only containerd."""
        node = self.lab.boot(name)
        node.run("for place in /var/lib /var/log /dev/shm; do mount -t tmpfs none $place; done")
        (self.cgroup / name).mkdir()
        node.run(f"mount --bind {self.cgroup / name} /sys/fs/cgroup")
        shadow = "copy=$(mktemp -p /run) && cat $it >$copy && mount --bind $copy $it"
        node.run(f"cd /proc/sys && for it in {GLOBAL_SYSCTLS}; do [ ! -e $it ] || {{ {shadow}; }} || exit; done")
        node.run(f"echo {shlex.quote(CONTAINERD_CONF)} >/run/containerd.toml")
        node.spawn("containerd", f"{IN_CGROUP} containerd --config /run/containerd.toml")
        pause = f"ctr --namespace k8s.io images import {self.lab.directory}/pause.tar"
        wait_for(f"containerd on {name}", lambda: node.attempt(pause).returncode == 0)
        return node

    def join(self, node: Machine, proxy_mode: str) -> None:
        """Stands in for `kubeadm init` on the first node, and for `kubeadm join --control-plane` on the others."""
        self.run_kubeadm_phases(node)
        node.run(f"echo {shlex.quote(json.dumps(KUBELET_CONF))} >/run/kubelet.json")
        options = "--config /run/kubelet.json --kubeconfig /etc/kubernetes/kubelet.conf"
        node.spawn("kubelet", f"{IN_CGROUP} kubelet {options}")
        self.start_api_server(node)
        # The size of the conntrack table is not namespaced either.
        options = f"--kubeconfig {KUBECONFIG} --proxy-mode {proxy_mode} --conntrack-max-per-core 0"
        node.spawn("kube-proxy", f"kube-proxy {options} --cluster-cidr 10.244.0.0/16")

    def run_kubeadm_phases(self, node: Machine) -> None:
        version = "kubeadm.k8s.io/v1beta4"
        local = {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": ADDRESSES[node.name]}}
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": node.run("kubeadm version -o short").strip(),
            "controlPlaneEndpoint": f"{VIP}:6443",
            "encryptionAlgorithm": "ECDSA-P256",
            "etcd": {"external": {"endpoints": [f"http://{ETCD}:2379"]}},
            "apiServer": {"extraArgs": [{"name": name, "value": value} for name, value in SHUTDOWN_OPTIONS]},
        }
        config = "\n---\n".join(json.dumps({"apiVersion": version, **part}) for part in (local, cluster))
        node.run(f"echo {shlex.quote(config)} >/run/kubeadm.yaml && mkdir -p /etc/kubernetes/pki")
        node.run(f"cp -a {self.pki}/. /etc/kubernetes/pki")
        for phase in "certs all", "kubeconfig all", "control-plane apiserver":
            node.run(f"kubeadm init phase {phase} --config /run/kubeadm.yaml")
        node.run(f"cd /etc/kubernetes && cp pki/ca.* pki/sa.* pki/front-proxy-ca.* {KUBECONFIG} {self.pki}")
        # The kubelet would have to pull the API server's image.
        node.run("mv /etc/kubernetes/manifests/kube-apiserver.yaml /run/")

    def start_api_server(self, node: Machine) -> None:
        options = re.findall(r"^ +- (--.*)", node.run("cat /run/kube-apiserver.yaml"), re.MULTILINE)
        node.spawn("kube-apiserver", shlex.join(["kube-apiserver", *options]))

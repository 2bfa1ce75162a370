"""Tests docs/how-to/ansible.md over SSH, with the Debian package and systemd."""

import json

import booted
from guides import ROOT, blocks
from lab import ADDRESSES, Lab, Machine, expect, wait_for

GUIDE = "ansible.md"
EXAMPLES = ROOT / "examples/ansible"
TEMPLATE = "cluster.yaml.j2"
MAKE_OLDER_PACKAGE = (
    "dpkg-deb --raw-extract files/onemac.deb older && sed -i '/^Version:/s/$/~older/' older/DEBIAN/control"
    " && dpkg-deb -Znone --build older files/onemac.deb"
)
# Exit codes of ansible-playbook.
FAILED, UNREACHABLE = 2, 4


def names(host: Machine, key: str) -> set[str]:
    """Returns the hosts or the services of the active configuration."""
    return {entry["name"] for entry in json.loads(host.run("onemac status --json"))[key]}


def run_guide(lab: Lab) -> None:
    hosts = web1, web2, _ = [booted.boot_web_server(lab, name) for name in ("web1", "web2", "web3")]
    control = booted.boot_workstation(lab, hosts)
    create_secret, run_playbook, restart = (block.replace(" --ask-vault-pass", "") for block in blocks(GUIDE, "sh"))
    (refusal,) = blocks(GUIDE, "text")
    template = (EXAMPLES / TEMPLATE).read_text()
    control.write("ansible.cfg", "[defaults]\nvault_password_file = password\n[connection]\npipelining = true\n")
    control.write("password", "example\n")
    control.write("files/onemac.deb", booted.package(lab))
    for file in EXAMPLES.iterdir():
        control.write(file.name, file.read_text())
    control.run(create_secret)

    def play(what: str, serving: set[str], exit_code: int = 0, output: str = "") -> None:
        result = control.attempt(run_playbook)
        expect(what, result.returncode == exit_code and output in result.stdout, result.stdout + result.stderr)
        lab.wait_until_served_by(serving)

    def set_hosts(members: list[str], removed: str) -> None:
        lines = [f"{name} ansible_host={ADDRESSES[name]} onemac_interface=eth0" for name in [*members, removed]]
        control.write("inventory.ini", "\n".join(["[web]", *lines[:-1], "[web_removed]", lines[-1]]))

    def shut_down(name: str) -> None:
        # A shared connection to a host that has vanished would hang.
        control.run('for socket in .ansible/cp/*; do ssh -S "$socket" -O exit localhost || true; done')
        lab.machines[name].run("systemctl stop onemac")
        lab.set_link(name, "down")

    play("the playbook installs a pair", {"web1", "web2"})

    template += "timing: { lease: 3s }\n"
    control.write(TEMPLATE, template)
    play("it says why a change cannot be reloaded", {"web1", "web2"}, FAILED, refusal.strip())
    play("it says so again, and changes nothing", {"web1", "web2"}, FAILED, "changed=0")
    control.run(restart)
    lab.wait_until_served_by({"web1", "web2"})

    control.run(MAKE_OLDER_PACKAGE)
    play("it rolls back to an older package", {"web1", "web2"})
    version = web1.run("dpkg-query --show --showformat '${Version}' onemac")
    expect("that package is installed", version.endswith("~older"), version)

    shut_down("web2")
    control.write(TEMPLATE, template.replace("services:\n", "services:\n  - { name: mail, ports: [25] }\n"))
    play("it makes a change while a host is down", {"web1"}, UNREACHABLE)
    wait_for("the change to take effect", lambda: "mail" in names(web1, "services"))
    lab.set_link("web2", "up")
    web2.run("systemctl start onemac")
    wait_for("web2 to notice its old file", lambda: "[config-mismatch]" in web2.run("onemac status"))
    lab.wait_until_served_by({"web1"})
    play("it updates that host when it is back", {"web1", "web2"})

    set_hosts(["web1", "web3"], removed="web2")
    play("it removes one host and adds another", {"web1", "web3"})
    web2.run("test ! -e /etc/onemac; ! ip link show onemac0")

    shut_down("web3")
    set_hosts(["web1"], removed="web3")
    play("it removes a host that is down", {"web1"})
    wait_for("web1 to be the only host", lambda: names(web1, "hosts") == {"web1"})

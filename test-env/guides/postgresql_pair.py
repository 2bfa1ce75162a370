"""Two hosts with PostgreSQL and streaming replication behind a VIP, and clients that keep writing to it."""

import json
import pathlib
import re
import shlex
import shutil
from typing import Any, NamedTuple

from lab import ADDRESSES, TIMEOUT_S, VIP, Lab, wait_for

BIN = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
DATA = "/var/lib/postgresql/data"
AS_POSTGRES = "setpriv --reuid postgres --regid postgres --init-groups env --chdir=/ HOME=/var/lib/postgresql"
PSQL = f"{BIN}/psql --no-psqlrc --quiet --no-align --tuples-only"

# A power cut here kills only processes, so the data survives without fsync.
SETTINGS = "listen_addresses = '*'\nfsync = off\nshared_buffers = 16MB\nwal_retrieve_retry_interval = 500ms\n"
ACCESS = "local all all trust\nhost all all all trust\nhost replication all all trust\n"

# An agent starts as a standby, which must not stop the first primary.
HOOK = "/etc/postgresql-role"
HOOK_SCRIPT = f"""#!/bin/sh -e
case $ONEMAC_ROLE in
active)
    [ ! -e {DATA}/standby.signal ] || {BIN}/pg_ctl -D {DATA} --wait promote
    ;;
standby)
    [ "$ONEMAC_PREVIOUS_ROLE" != active ] || {BIN}/pg_ctl -D {DATA} --wait --mode fast stop
    ;;
esac
"""

# A server that has this setting and `recovery.signal` stays in recovery for as long as the file `recovering` exists.
SLOW_RECOVERY = "restore_command = 'while [ -e /var/lib/postgresql/recovering ]; do sleep 0.2; done; false'\n"


class Host:
    """A machine whose database and onemac config survive a power cut."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.lab = lab
        self.name = name
        self.disk = lab.directory / f"{name}-disk"
        self.disk.mkdir()
        shutil.chown(self.disk, "postgres", "postgres")
        self.boot()

    def boot(self) -> None:
        self.machine = self.lab.boot(self.name)
        self.machine.run(f"mount --bind {self.disk} /var/lib/postgresql && mount -t tmpfs tmpfs /dev/shm")
        self.machine.run("install -d -o postgres -g postgres /run/postgresql")
        self.machine.run(f"printf %s {shlex.quote(HOOK_SCRIPT)} >{HOOK} && chmod 755 {HOOK}")
        # In a new PID namespace, another process may have the number in this file.
        (self.disk / "data/postmaster.pid").unlink(missing_ok=True)

    def power_on(self) -> None:
        """Boots as Debian does, which starts the database as whatever it last was, and then the agent."""
        self.boot()
        self.start_database()
        self.machine.start("onemac")

    def cut_power(self) -> None:
        self.lab.cut_power(self.name)

    def shut_down(self) -> None:
        self.machine.stop("onemac")
        self.stop_database()
        self.cut_power()

    def run_as_postgres(self, line: str) -> str:
        return self.machine.run(f"{AS_POSTGRES} {line}")

    def query(self, sql: str) -> list[str]:
        return self.run_as_postgres(f"{PSQL} --command {shlex.quote(sql)}").split()

    def create_primary(self) -> None:
        self.run_as_postgres(f"{BIN}/initdb -D {DATA} --no-sync --no-locale")
        (self.disk / "data/pg_hba.conf").write_text(ACCESS)
        (self.disk / "data/postgresql.auto.conf").write_text(SETTINGS)
        self.start_database()
        self.query("create table writes (id uuid default gen_random_uuid(), server text default current_setting('cluster_name'))")

    def create_replica(self, upstream: str) -> None:
        """Copies web1's database, and replicates from `upstream`, which is a connection string."""
        self.run_as_postgres(f"{BIN}/pg_basebackup -D {DATA} --host {ADDRESSES['web1']} --checkpoint fast --no-sync")
        (self.disk / "data/postgresql.auto.conf").write_text(f"{SETTINGS}primary_conninfo = '{upstream}'\n")
        self.run_as_postgres(f"touch {DATA}/standby.signal")
        self.start_database()
        wait_for("replication", lambda: self.query("select status from pg_stat_wal_receiver") == ["streaming"])

    def start_database(self) -> None:
        self.spawn_database()
        self.wait_for_database("accepting connections")

    def start_slow_recovery(self) -> None:
        """Starts the server, which rejects all connections until `end_recovery` is called."""
        (self.disk / "recovering").touch()
        with (self.disk / "data/postgresql.auto.conf").open("a") as settings:
            settings.write(SLOW_RECOVERY)
        self.run_as_postgres(f"touch {DATA}/recovery.signal")

        self.spawn_database()
        self.wait_for_database("rejecting connections")

    def end_recovery(self) -> None:
        (self.disk / "recovering").unlink()

    def spawn_database(self) -> None:
        # With an IPC namespace, a power cut leaves no shared memory behind.
        self.machine.spawn("postgresql", f"unshare --ipc {AS_POSTGRES} {BIN}/postgres -D {DATA} -c cluster_name={self.name}")

    def wait_for_database(self, state: str) -> None:
        wait_for(f"PostgreSQL on {self.name} to be {state}", lambda: state in self.machine.attempt(f"{BIN}/pg_isready").stdout)

    def stop_database(self) -> None:
        self.run_as_postgres(f"{BIN}/pg_ctl -D {DATA} --wait --mode fast stop")
        self.machine.services.pop("postgresql").wait(TIMEOUT_S)

    def promote(self) -> None:
        self.run_as_postgres(f"{BIN}/pg_ctl -D {DATA} --wait promote")

    def state(self) -> dict[str, Any]:
        """Returns what the status says about the service on this host."""
        hosts = json.loads(self.machine.run("onemac status --json"))["hosts"]
        return next(dict(host["services"]["postgres"]) for host in hosts if host["name"] == self.name)

    def is_settled(self) -> bool:
        """Returns whether the host no longer waits after its boot, and has stored whom it knows as the last active host."""
        file = self.machine.etc / "cluster.yaml.last-active.json"
        stored = json.loads(file.read_text())["services"].get("postgres", {}) if file.exists() else {}

        state = self.state()
        return "waits_for" not in state and stored.get("host") == state.get("last_active")

    def headline(self) -> str:
        """Returns the first line of the status, which begins with the verdict."""
        return self.machine.attempt("onemac status").stdout.partition("\n")[0]


class Write(NamedTuple):
    id: str
    server: str


class Writers:
    """Clients that insert rows through the VIP, note each acknowledgement, and reconnect after any error."""

    COUNT = 2
    CONNECTION = f"host={VIP} user=postgres connect_timeout=2 tcp_user_timeout=2000 keepalives_idle=1 keepalives_interval=1"
    STATEMENT = r"insert into writes default values returning id, server \watch 0.05"

    def __init__(self, lab: Lab) -> None:
        self.notes = lab.directory / "acknowledged"
        self.notes.touch()

        session = f"printf '%s\\n' {shlex.quote(self.STATEMENT)} | {PSQL} {shlex.quote(self.CONNECTION)} >>{self.notes}"
        loop = f"while true; do {session}; sleep 0.2; done"
        clients = lab.boot("workstation")
        for number in range(self.COUNT):
            clients.spawn(f"writer{number}", f"sh -c {shlex.quote(loop)}")

    def acknowledged(self) -> list[Write]:
        return [Write(*fields) for fields in re.findall(r"^([0-9a-f-]{36})\|(\w+)\n", self.notes.read_text(), re.MULTILINE)]

    def wait_for_writes(self, host: Host, count: int = 100) -> None:
        """Waits until this host has acknowledged that many more writes."""

        def total() -> int:
            return sum(write.server == host.name for write in self.acknowledged())

        wanted = total() + count
        wait_for(f"{count} writes on {host.name}", lambda: total() >= wanted)


class Pair:
    """web1 starts as the active primary, and web2 as its replica."""

    def __init__(self, lab: Lab, services: str) -> None:
        self.old = Host(lab, "web1")
        self.new = Host(lab, "web2")

        self.old.machine.run(f"onemac init --vip {VIP} --peer web2={ADDRESSES['web2']}")
        with (self.old.machine.etc / "cluster.yaml").open("a") as config:
            # A busy test machine may not renew the default lease in time.
            config.write(f"timing: {{ lease: 3s }}\n{services}")
        shutil.copytree(self.old.machine.etc, self.new.machine.etc, dirs_exist_ok=True)

        self.old.create_primary()
        self.old.machine.start("onemac")
        self.writers = Writers(lab)
        self.writers.wait_for_writes(self.old, 1)

    def start_replica(self, upstream: str) -> None:
        self.new.create_replica(upstream)
        self.new.machine.start("onemac")
        self.wait_until_healthy()
        self.writers.wait_for_writes(self.old)

    def wait_until_healthy(self) -> None:
        wait_for("a healthy pair", lambda: all(host.headline().startswith("OK") and host.is_settled() for host in (self.old, self.new)))

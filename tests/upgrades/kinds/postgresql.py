"""The group of `outrigger-pg`, with a base backup that is older than all rows."""

import json
import os
import pwd
import re
import shutil
import signal
from pathlib import Path

from expectations import Fatal, expect, parse_rows, same
from group import find_primary
from kind import Kind
from lab import Process, toml

INSTALLATIONS = Path("/usr/lib/postgresql")
NODES = (1, 2, 3)
SERVER_PORT = 17432

SERVER_SETTINGS = f"""
port = {SERVER_PORT}
unix_socket_directories = ''
shared_buffers = 16MB
dynamic_shared_memory_type = mmap
timezone = 'GMT'
log_timezone = 'GMT'
wal_keep_size = 64
wal_retrieve_retry_interval = 200ms
synchronous_standby_names = 'ANY 1 (outrigger)'
"""


class Server(Process):
    def __init__(self, postgresql, directory, n):
        lab = postgresql.lab
        words = [postgresql.bin / "postgres", "-D", directory, "-h", lab.host(n)]
        super().__init__(lab, f"postgres-{n}", *words, **postgresql.user)
        # After a crash, PostgreSQL uses the words that would be alarms in our own logs.
        self.log = self.log.rename(self.log.with_suffix(".txt"))
        self.postgresql = postgresql
        self.login = f"host={lab.host(n)} port={SERVER_PORT} user=postgres"
        lab.retry("PostgreSQL answers", lambda: self.run("select 1"))

    def run(self, statement):
        return self.postgresql.tool("psql", self.login, "-XAtF\t", "-c", statement)

    def insert(self, first, count):
        """Returns once the group has acknowledged the rows."""
        series = f"generate_series({first}, {first + count - 1}) n"
        self.run(f"insert into notes select n, repeat(left(md5(n::text), 8), 50) from {series}")

    def rows(self):
        return parse_rows(self.run("select * from notes"))

    def kill(self):
        # Unlike SIGKILL, this also makes its children exit and frees its shared memory.
        self.signal_and_wait(signal.SIGQUIT)


class PostgreSql:
    """The programs of a major version, or of the newest one."""

    def __init__(self, lab, version=None):
        self.lab = lab
        installed = INSTALLATIONS.glob(f"{version or '*'}/bin/postgres")
        self.bin = Path(os.environ.get("PGBIN") or max(installed, default=INSTALLATIONS).parent)
        if not (self.bin / "postgres").exists():
            raise Fatal(f"install PostgreSQL {version or ''}, or name its programs with PGBIN")

        # PostgreSQL refuses to run as root.
        self.user = {}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            self.user = {"user": nobody.pw_uid, "group": nobody.pw_gid}

        self.version = re.search(r"\) (\d+)", self.tool("postgres", "--version"))[1]
        same("the major version of PostgreSQL", self.version, version or self.version)
        self.dir = lab.data / "servers"

    def tool(self, name, *words):
        return self.lab.run(self.bin / name, *words, **self.user)

    def own_directory(self):
        self.dir.mkdir(exist_ok=True)
        if self.user:
            for path in [self.dir, *self.dir.rglob("*")]:
                shutil.chown(path, **self.user)

    def start_from_backup(self, n):
        directory = shutil.copytree(self.dir / "backup", self.dir / str(n))
        (directory / "standby.signal").touch()
        self.own_directory()
        return Server(self, directory, n)


class Nodes:
    def __init__(self, lab):
        self.lab = lab
        self.nodes = {}
        self.peers = [f"{lab.host(n)}:17400" for n in NODES]

    def describe(self):
        servers = f"host={self.lab.host(8)},{self.lab.host(9)} port={SERVER_PORT} user=postgres"
        for n in NODES:
            settings = {
                "data_dir": str(self.lab.data / str(n)),
                "address": self.peers[n - 1],
                "peers": self.peers,
                "plaintext": True,
                "postgresql": servers,
                "max_log_bytes": 64 << 20,
                # A busy machine must cause no failover.
                "takeover": "5s",
                "disk_probe_timeout": "60s",
            }
            (self.lab.data / f"{n}.toml").write_text(toml(settings))
        return self

    def start(self, *numbers):
        for n in numbers:
            words = ["outrigger-pg", "serve", "--config", self.lab.data / f"{n}.toml"]
            self.nodes[n] = Process(self.lab, f"node-{n}", *words)
            self.lab.used_dirs.add(self.lab.data / str(n))
        return self

    def command(self, *words):
        return ["outrigger-pg", "--config", self.lab.data / "1.toml", *words]

    def primary(self):
        return find_primary(self.lab, self.peers)

    def take_over(self, server):
        def has_log():
            state = self.lab.execute(*self.command("state", "--json")).stdout
            return json.loads(state or "{}").get("log")

        self.lab.until("the group has its log", has_log)
        # No node has watched the primary since its start, so none can know that nothing is lost.
        options = ["--standby", server.login, "--promote", "--accept-data-loss"]
        self.lab.run(*self.command("take-over", *options))


def store(lab):
    """The server is gone, so only the group has the rows. One node is stopped, and two killed."""
    postgresql = PostgreSql(lab)
    postgresql.own_directory()
    primary = postgresql.dir / "primary"
    postgresql.tool("initdb", "-Nk", "-U", "postgres", "-A", "trust", "--wal-segsize", 1, primary)
    with open(primary / "pg_hba.conf", "a") as file:
        file.write("host all,replication all 127.0.0.0/8 trust\n")
    with open(primary / "postgresql.conf", "a") as file:
        file.write(SERVER_SETTINGS)

    server = Server(postgresql, primary, 8)
    nodes = Nodes(lab).describe().start(*NODES)
    lab.retry("the group is bootstrapped", lambda: lab.run(*nodes.command("init")))
    backup = ["-D", postgresql.dir / "backup", "--no-sync", "--no-manifest", "-c", "fast"]
    postgresql.tool("pg_basebackup", "-d", server.login, *backup)

    server.run("create table notes (id int primary key, text text)")
    for first in range(0, 3000, 300):
        server.insert(first, 300)
    rows = server.rows()
    expect(len(rows) == 3000, "rows are missing before the upgrade")

    server.kill()
    shutil.rmtree(primary)
    nodes.nodes.pop(1 + nodes.primary() % 3).stop()
    return {"version": postgresql.version, "rows": rows}


def check(lab, expected):
    postgresql = PostgreSql(lab, expected["version"])
    nodes = Nodes(lab).start(*NODES)
    server = postgresql.start_from_backup(9)
    nodes.take_over(server)
    same("the promoted server", server.rows(), expected["rows"])

    server.insert(10_000, 100)
    primary = nodes.primary()
    nodes.nodes.pop(primary).kill()
    server.insert(11_000, 100)
    nodes.start(primary).primary()

    rows = server.rows()
    server.kill()
    for n in NODES:
        nodes.nodes.pop(n).stop()

    # This server needs the log of both releases.
    server = postgresql.start_from_backup(8)
    nodes.start(*NODES).take_over(server)
    same("the second promoted server", server.rows(), rows)
    return f"{len(expected['rows'])} rows reach a server that takes over, and then another"


KINDS = [Kind("postgresql", 30, store, check)]

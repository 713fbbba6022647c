"""Real PostgreSQL servers, groups of `outrigger-pg` and writers, in a temporary directory.

OUTRIGGER_BIN is the directory with `outrigger` and `outrigger-pg`, and PGBIN that of PostgreSQL's
programs (default: the newest of Debian's). Each server and node has a loopback address of its own.
"""

import contextlib
import itertools
import json
import os
import pwd
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import psycopg2

sys.path.append(str(Path(__file__).resolve().parents[1]))
import harness
from harness import PATIENCE, REPOSITORY, Process, eventually

BIN = Path(os.environ.get("OUTRIGGER_BIN", REPOSITORY / "target/debug")).resolve()
PGBIN = Path(os.environ.get("PGBIN") or max(Path("/usr/lib/postgresql").glob("*/bin")))
USER = pwd.getpwnam("nobody").pw_uid if os.geteuid() == 0 else None
PORT, NODE_PORT = 25432, 27400
NAMES = "ANY 1 (outrigger)"
parties, row_numbers = [], itertools.count()


@contextlib.contextmanager
def laboratory():
    """Provides the working directory, prints the logs after a failure, and leaves nothing."""
    home = tempfile.mkdtemp(prefix="pg-", dir=os.environ.get("LAB_DIR", "/tmp"))
    os.chdir(home)
    os.chown(home, USER or -1, -1)
    # The repository may be closed to the user that PostgreSQL runs as.
    for program in ["outrigger", "outrigger-pg"]:
        shutil.copy(BIN / program, home)
    for name in [it for it in os.environ if it.startswith(("PG", "OUTRIGGER_"))]:
        del os.environ[name]
    os.environ.update(PATH=f"{home}:{PGBIN}:{os.environ['PATH']}", HOME=home, LC_ALL="C",
                      PGUSER="postgres", PGPASSWORD="secret", PGPORT=str(PORT))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        yield
    except BaseException:
        os.system("tail -n 12 *.log | cut -c -330 >&2")
        raise
    finally:
        while parties:
            parties.pop().kill()
        # A killed server leaves its segment of shared memory.
        os.system("awk 'FNR == 7 { print $2 }' */postmaster.pid 2>/dev/null | xargs -rn 1 ipcrm -m")
        os.chdir("/")
        if not os.environ.get("LAB_KEEP"):
            shutil.rmtree(home, ignore_errors=True)


def run(line, code=0):
    """Runs a shell command as PostgreSQL's user, and returns its output with its errors."""
    return harness.run(line, code, user=USER, stderr=subprocess.STDOUT)


def run_as_self(line, **options):
    """Runs a command as the user of the test, who has to be root for mounts and firewalls."""
    return harness.run(line, **options)


def until(condition, seconds=PATIENCE, what="the condition holds"):
    """Waits for a condition, while commands may fail and servers may be down."""
    not_yet = AssertionError, OSError, psycopg2.OperationalError
    return eventually(what, condition, tolerate=not_yet, seconds=seconds)


class Party:
    """A process with its children. As root it has a group of its own, which nft can match."""

    def __init__(self, name):
        parties.append(self)
        self.name = name
        self.process = None
        self.gid = USER and 40000 + len(parties)
        self.host = f"127.{os.getpid() // 256 % 100 + 10}.{os.getpid() % 256}.{len(parties)}"

    def spawn(self, line):
        self.process = Process(f"exec {line}", f"{self.name}.log", user=USER, group=self.gid)
        return self

    def is_running(self):
        return self.process is not None and self.process.is_running()

    def signal(self, number):
        if self.process:
            self.process.signal_family(number)

    def kill(self):
        if self.process:
            self.process.kill_family()

    def stop(self):
        assert self.process.stop(signal.SIGINT) == 0

    def log(self):
        return Path(f"{self.name}.log").read_text()


class Server(Party):
    def create(self, options="--wal-segsize 1", **settings):
        run(f"""rm -rf {self.name}
            initdb -Nk -U postgres -A scram-sha-256 --pwfile <(echo secret) {options} {self.name}
            echo 'host all,replication all 127.0.0.0/8 scram-sha-256' >{self.name}/pg_hba.conf""")
        defaults = dict(unix_socket_directories="", wal_keep_size="1GB", shared_buffers="32MB",
                        dynamic_shared_memory_type="mmap")
        self.configure(**defaults | settings).start()
        self.sql("create table t (n bigint primary key)")
        self.sql("create role outrigger login replication password 'secret'")
        return self

    def copy(self, source):
        run(f"rm -rf {self.name}; pg_basebackup -h {source.host} -D {self.name} -N -c fast")
        return self

    def configure(self, **settings):
        with open(f"{self.name}/postgresql.conf", "a") as file:
            file.writelines(f"{key} = '{value}'\n" for key, value in settings.items())
        if self.is_running():
            self.process.send_signal(signal.SIGHUP)
            until(lambda: all(self.sql(f"show {key}") == it for key, it in settings.items()),
                  what="the server has read its settings")
        return self

    def start(self):
        def attempt():
            # A start fails while the processes of the previous one have not all exited.
            if not self.is_running():
                self.spawn(f"postgres -D {self.name} -h {self.host}")
            return self.sql("select true")
        until(attempt, what="the server answers")
        return self

    def follow(self, source=None):
        """Makes it a running standby of a server, of a connection string, or of nothing."""
        if isinstance(source, Server):
            source = f"host={source.host} application_name={self.name}"
        run(f"touch {self.name}/standby.signal")
        self.configure(primary_conninfo=source or "").start()
        until(lambda: source or not self.sql("select count(*) from pg_stat_wal_receiver"),
              what="the standby has left its source")
        return self

    def rewind(self, source):
        self.kill()
        source.sql("checkpoint")
        until(lambda: run(f"pg_rewind -N -D {self.name} --source-server host={source.host}"),
              what="the rewind succeeds")
        return self.follow(source)

    def connect(self):
        connection = psycopg2.connect(host=self.host, connect_timeout=30)
        connection.autocommit = True
        return connection

    def sql(self, text):
        with contextlib.closing(self.connect()) as connection, connection.cursor() as cursor:
            cursor.execute(text)
            return cursor.description and (cursor.fetchone() or [None])[0]

    def write_alone(self, size):
        """Writes this many bytes of log, without waiting for a standby."""
        self.sql(f"""set synchronous_commit = local;
            select pg_logical_emit_message(true, 'x', repeat('x', {size}))""")

    def position(self):
        return self.sql("select pg_current_wal_flush_lsn()")

    def replays(self, position):
        until(lambda: self.sql(f"select pg_last_wal_replay_lsn() >= '{position}'"),
              what=f"the standby has replayed {position}")

    def promote(self):
        assert self.sql("select pg_promote(true, 120)")
        return self


class Node(Party):
    def __init__(self, name, program="outrigger-pg"):
        super().__init__(name)
        self.program = program
        self.address = f"{self.host}:{NODE_PORT}"
        run(f"outrigger cert tls --host {name}")

    def start(self):
        return self.spawn(f"{self.program} serve --config {self.name}.toml")

    def segments(self, resets=0):
        return sorted(Path(f"{self.name}/store/wal-{resets}").glob("?" * 24))


class Group:
    def __init__(self, servers, size=3, init="", prefix="node", program="outrigger-pg", **settings):
        """A setting of None stands for the default of the program."""
        run("outrigger cert tls --operator ann --reader bob")
        self.nodes = [Node(f"{prefix}{number}", program) for number in range(size)]
        # A busy machine must cause no failover in the group.
        self.settings = dict(
            postgresql=f"host={','.join(it.host for it in servers)} user=outrigger",
            admin_tls="tls/operator-ann", max_log_bytes=1280 << 20, takeover="3s",
            disk_probe_timeout="60s")
        self.configure(**settings)
        for node in self.nodes:
            node.start()
        self.ask(f"init {init}")

    def configure(self, **settings):
        self.settings |= settings
        for node in self.nodes:
            keys = dict(data_dir=node.name, address=node.address, tls=f"tls/host-{node.name}",
                        peers=[it.address for it in self.nodes], metrics=f"{node.host}:27402")
            lines = [f"{key} = {json.dumps(value)}\n"
                     for key, value in (keys | self.settings).items() if value is not None]
            Path(f"{node.name}.toml").write_text("".join(lines))

    def restart(self, **settings):
        self.kill()
        self.configure(**settings)
        for node in self.nodes:
            node.start()

    def kill(self):
        for node in self.nodes:
            node.kill()

    def ask(self, line, code=0):
        return run(f"outrigger-pg --config {self.nodes[0].name}.toml {line}", code).strip()

    def administer(self, line):
        peers = ",".join(it.address for it in self.nodes)
        return run(f"outrigger group --peers {peers} --tls tls/operator-ann {line}")

    def state(self):
        output = self.ask("state --json", None)
        assert output.startswith("{"), output
        return json.loads(output)

    def shows(self, words, code=1):
        """Waits for a verdict. For a good one, it ends the set-up of standbys that are untried."""
        def attempt():
            done = harness.execute(f"outrigger-pg --config {self.nodes[0].name}.toml state", None,
                                   user=USER, stderr=subprocess.STDOUT)
            output = done.stdout.strip()
            if code == 0 and output.startswith("needs attention"):
                for host in re.findall(r"([\d.]+):\d+: a failover is untried", output):
                    self.ask(f"take-over --check --synchronous-standby --standby host={host}")
            assert code in (None, done.returncode) and words in output, output
            return output
        return until(attempt, what=f"`state` says {words!r}")

    def holds(self, position):
        until(lambda: (log := self.state()["log"]) and log["end"] >= number(position),
              what=f"the group holds {position}")

    def protect(self, server, names=NAMES):
        server.configure(synchronous_standby_names=names)
        until(lambda: (it := self.state())["guarantee"] and all(
            node["readiness"] == "Ready" for node in it["nodes"]),
              what="the guarantee is in force, and all nodes are ready")
        return self

    def primary(self):
        found = until(lambda: [it for it in self.state()["nodes"] if it["role"] == "Primary"],
                      what="the group has a primary")
        return next(node for node in self.nodes if node.address == found[0]["address"])

    def mirror(self):
        primary = self.primary()
        return next(node for node in self.nodes if node != primary)

    def take_over(self, standby, options="--promote", code=0):
        return self.ask(f"take-over --standby host={standby.host} {options}", code)


def number(position):
    high, low = position.split("/")
    return int(high, 16) << 32 | int(low, 16)


class Writers:
    """Insert numbers until the server fails, and remember those acknowledged without a warning."""

    def __init__(self, server, count=2, pause=0.005):
        self.is_writing, self.rows, self.times, self.pause = True, [], [], pause
        self.threads = [threading.Thread(target=self.write, args=[server.connect()], daemon=True)
                        for _ in range(count)]
        for thread in self.threads:
            thread.start()

    def write(self, connection):
        with contextlib.suppress(psycopg2.Error), contextlib.closing(connection):
            while self.is_writing and not connection.notices:
                connection.cursor().execute("insert into t values (%s)", [row := next(row_numbers)])
                if not connection.notices:
                    self.rows.append(row)
                    self.times.append(time.monotonic())
                time.sleep(self.pause)

    def commit(self, more=50):
        target = len(self.rows) + more
        until(lambda: len(self.rows) >= target, what=f"{more} more rows are committed")
        return self

    def stop(self):
        self.is_writing = False
        until(lambda: not any(thread.is_alive() for thread in self.threads),
              what="the writers have stopped")
        return self

    def lost(self, server):
        rows = set(self.rows)
        return len(rows - set(server.sql("select array_agg(n) from t") or []))


def main(cases):
    """Runs the cases that the command line names, or all."""
    by_name = {case.__name__: case for case in cases}
    for name in sys.argv[1:] or by_name:
        began = time.monotonic()
        with laboratory():
            by_name[name]()
        print(f"ok  {name}  ({time.monotonic() - began:.0f} s)", flush=True)

"""Clusters whose hosts are loopback addresses."""

import json
import os
import signal
import socket
from pathlib import Path

from expectations import Fault, expect, parse_rows, same, value
from lab import PATIENCE, Process, toml

# All ports lie below the kernel's ephemeral ones, even with the 10,000 that the warehouse adds.
COORDINATOR_PORT = 17000
AGENT_PORT = 17070

SETTINGS = {
    "segments_per_host": 1,
    "port_base": 17100,
    "mirror_port_base": 17200,
    # A busy machine must cause no failover. A killed process is noticed by its closed port.
    "fts_probe_interval": "300ms",
    "fts_probe_timeout": "20s",
    "disk_probe_timeout": "60s",
    "replica_grace": "3s",
    "first_heartbeat": "60s",
    "recovery_stall": "60s",
    "stuck_after": "60s",
    "serve_within": "60s",
    "switchover_timeout": "30s",
    # The log is short, so that the store's files are needed.
    "segment_bytes": 1 << 20,
    "retain_bytes": 1 << 20,
    "checkpoint_bytes": 1 << 20,
    "memtable_bytes": 1 << 20,
    "slot_min_free_bytes": 1 << 20,
}

CATALOG_COLUMNS = ["dbid", "content", "preferred_role", "port", "hostname", "datadir"]


class Cluster:
    """A cluster, and the rows that it must have.

    Host H has the directory `name`/hH and the address number `offset` + H. The administrator's
    home, with the contexts, is `name`/home.
    """

    def __init__(self, lab, name="cluster", offset=0, tls=None, **settings):
        self.lab = lab
        self.name = name
        self.offset = offset
        self.tls = tls
        self.settings = SETTINGS | settings
        self.dir = lab.data / name
        self.file = self.dir / "cluster.toml"
        self.agents = {}
        self.rows = {}

    def host(self, h):
        return self.lab.host(self.offset + h)

    def coordinators(self):
        return ",".join(f"{self.host(h)}:{COORDINATOR_PORT}" for h in (1, 2))

    def describe(self, hosts):
        """Writes the cluster file and the files of the agents, for this number of hosts."""
        layout = {
            "name": self.name,
            "data_dirs": [f"{self.dir}/{{host}}/primary"],
            "mirror_data_dirs": [f"{self.dir}/{{host}}/mirror"],
            "coordinator.host": "h1",
            "coordinator.port": COORDINATOR_PORT,
            "coordinator.data_dir": f"{self.dir}/h1/coordinator",
            "standby.host": "h2",
            "standby.data_dir": f"{self.dir}/h2/standby",
        }
        text = toml(self.settings | layout)

        for h in range(1, hosts + 1):
            listen = f"{self.host(h)}:{AGENT_PORT}"
            host = {"name": f"h{h}", "addresses": [self.host(h)], "agent": listen}
            text += "\n[[host]]\n" + toml(host)

            agent = {"data_dir": f"{self.dir}/h{h}/agent", "listen": listen}
            if self.tls:
                agent["tls"] = f"{self.tls}/host-h{h}"
            (self.dir / f"h{h}").mkdir(parents=True, exist_ok=True)
            (self.dir / f"h{h}/agent.toml").write_text(toml(agent))

        self.file.write_text(text)
        return self

    def start_agents(self, *hosts, program="outrigger"):
        for h in hosts:
            words = [program, "agent", "--config", self.dir / f"h{h}/agent.toml"]
            self.agents[h] = Process(self.lab, f"{self.name}-agent-{h}", *words)
            self.lab.used_dirs.add(self.dir / f"h{h}/agent")

        for h in hosts:
            at = (self.host(h), AGENT_PORT)
            self.lab.retry("the agent listens", lambda at=at: socket.create_connection(at).close())
        return self

    def create(self, hosts, *options):
        self.describe(hosts).start_agents(*range(1, hosts + 1))
        self.run("init", self.file, "-a", *options)
        return self.healthy()

    def start(self, *hosts):
        """Starts a cluster that was stopped."""
        self.start_agents(*hosts).run("start")
        return self.healthy()

    def environment(self):
        return {"HOME": str(self.dir / "home")}

    def execute(self, *words):
        """Runs a command that may fail."""
        return self.lab.execute("outrigger", *words, env=self.environment())

    def run(self, *words, program="outrigger"):
        def attempt():
            words_with_limit = [*words, "--timeout", PATIENCE]
            return self.lab.run(program, *words_with_limit, env=self.environment())

        # On a busy machine, a debug build can miss the fixed time limit of a TLS handshake.
        for _ in range(5):
            try:
                return attempt()
            except Fault as fault:
                if "no handshake within" not in str(fault):
                    raise
        return attempt()

    def retry(self, *words):
        return self.lab.retry(f"`{words[0]}` succeeds", lambda: self.run(*words))

    def instances(self):
        return json.loads(self.retry("catalog", "gp_segment_configuration", "--json"))

    def instance(self, content, role):
        return next(it for it in self.instances() if (it["content"], it["role"]) == (content, role))

    def catalog(self):
        """Returns the columns of the catalog that no failover changes."""
        return [[instance[column] for column in CATALOG_COLUMNS] for instance in self.instances()]

    def healthy(self):
        """Avoids `state -e`, which also reports the heartbeats that a busy machine has lost."""

        def require_healthy():
            instances = self.instances()
            for it in instances:
                is_healthy = it["status"] == "u" and (it["mode"] == "s" or it["content"] < 0)
                expect(is_healthy, f"{it['datadir']} has status {it['status']}, mode {it['mode']}")
            self.lab.used_dirs.update(Path(it["datadir"]) for it in instances)

        self.lab.retry("all instances are up and in sync", require_healthy)
        return self

    def load(self, prefix, count, size=600):
        """Stores rows, and deletes the first of them again."""
        keys = [f"{prefix}{number:05}" for number in range(count)]
        rows = {key: value(key, size) for key in keys}
        file = self.lab.tmp / "rows.tsv"
        file.write_text("".join(f"{key}\t{text}\n" for key, text in rows.items()))

        self.retry("kv", "load", file)
        self.retry("kv", "delete", keys[0])
        del rows[keys[0]]
        self.rows |= rows

    def mark(self, name):
        """Creates a restore point, which is in the archive when this returns."""
        self.retry("backup", "mark", name)

    def scan(self):
        return parse_rows(self.retry("kv", "scan"))

    def compare(self):
        same(f"the rows of `{self.name}`", self.scan(), self.rows)

    def compare_replicas(self):
        self.healthy().retry("compare")

    def kill_instance(self, instance):
        """Kills the process whose file of settings names the instance's directory."""
        for pid in self.lab.pids():
            words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            if "--config" in words:
                config = Path(words[words.index("--config") + 1])
                if f'"{instance["datadir"]}"' in config.read_text():
                    os.kill(pid, signal.SIGKILL)
                    return
        raise Fault(f"no process runs in {instance['datadir']}")

    def kill_primary(self, content):
        """Returns once the mirror has replaced the primary."""
        mirror = self.healthy().instance(content, "m")
        self.kill_instance(self.instance(content, "p"))
        self.lab.until(
            "the mirror is promoted",
            lambda: self.instance(content, "p")["dbid"] == mirror["dbid"],
        )

    def recover(self):
        self.retry("recover", "-a")
        self.healthy()

    def restart(self):
        hosts = sorted(self.agents)
        self.stop()
        self.start(*hosts)

    def exercise(self):
        """Compares what was stored, and then again after writes, a failover and a restart."""
        self.healthy().compare()
        self.load("upgraded", 50)

        self.kill_primary(0)
        self.load("failed-over", 50)
        self.compare()
        self.recover()

        self.restart()
        self.compare()
        self.compare_replicas()

    def stop(self):
        self.run("stop", "-a")
        while self.agents:
            self.agents.popitem()[1].stop()

    def kill(self):
        self.lab.kill_all()
        self.agents.clear()

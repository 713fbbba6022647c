"""Kills each migration before each of its writes, renames and syncs. The data must stay whole.

    kills.py [MIGRATION...]

It needs strace, and whatever `corpus.py check` needs. The programs are those of the current build,
and the data is that of the corpora.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
from functools import partial
from itertools import count
from pathlib import Path

from builds import TARGET, Build
from cluster import Cluster
from corpus import attempt, exit_on_sigterm
from corpus_file import CORPORA, Corpus
from expectations import Fault, expect, same
from group import Group
from kinds import KINDS
from kinds.examples import CLIENT_PORT, NODES, Queue
from kinds.fences import is_left_out
from kinds.warehouse import Warehouse, check_old_tables
from lab import Lab
from side_effects import Watch
from strace import FILE_CALLS, SYNCS, Call, Traced


def copy(source, destination):
    """Keeps the holes of a log's files, unlike `shutil`."""
    shutil.rmtree(destination, ignore_errors=True)
    subprocess.run(["cp", "-a", source, destination], check=True)


def contents(directory):
    files = (file for file in directory.rglob("*") if file.is_file())
    return {str(file.relative_to(directory)): file.read_bytes() for file in files}


class FileMigration:
    """A migration that a program runs on the files of a directory.

    One run shows the calls that it makes. Then it is killed before each of them, always on a new
    copy of the stored data. A subclass has:

    - `DIRECTORY`, below `lab.data`.
    - `FILES`, a pattern for the names of the migration's files in it.
    - `EARLY`, the names of the files that the earlier release reads.
    - `LAST`, a pattern for its last change. The sync that follows is its last call.
    - `command()`, which returns the program and its arguments.
    - `check()`, which starts the program as usual after a kill.
    """

    def __init__(self, lab, kind, expected):
        self.lab = lab
        self.kind = kind
        self.expected = expected
        self.dir = lab.data / self.DIRECTORY
        self.stored = lab.dir / "stored"
        self.early = {name: (self.dir / name).read_bytes() for name in self.EARLY}

    def changed_dir(self):
        """Returns the directory that has all that a run and its check change."""
        return self.dir

    def start(self, paths=(), kill_before=None):
        self.lab.kill_all()
        copy(self.stored, self.changed_dir())
        self.watch = Watch(self.lab)
        self.start_peers()
        # A keeper stops at the end of its input.
        return Traced(
            self.lab, self.command(), FILE_CALLS, paths, kill_before, stdin=subprocess.PIPE
        )

    def start_peers(self):
        """Starts the programs without which the migration does not begin."""

    def is_own(self, path):
        return re.fullmatch(f"{re.escape(str(self.dir))}/({self.FILES})", path)

    def select(self, calls):
        """Returns the steps of the migration among some calls, and whether it has finished."""
        steps = []
        previous = {}
        for call in filter(Call.is_mutation, calls):
            # The sync of a directory is a step if its thread has come straight from another one.
            is_sync = call.name in SYNCS
            follows_step = bool(steps) and previous.get(call.thread) is steps[-1]
            previous[call.thread] = call

            if any(map(self.is_own, call.paths)) or (is_sync and follows_step):
                steps.append(call)
                if is_sync and any(re.search(self.LAST, str(step)) for step in steps):
                    return steps, True
        return steps, False

    def trace(self, paths=(), kill_before=None):
        """Returns the steps up to the kill or to the end, and whether the program was killed."""
        traced = self.start(paths, kill_before)

        def is_over():
            return traced.has_exited() or self.select(traced.calls())[1]

        self.lab.until("the migration is killed or has finished", is_over)
        # The last step shows in the trace before its kill has taken effect.
        if any(call.key() == kill_before for call in traced.calls()):
            traced.wait()

        steps, _ = self.select(traced.calls())
        if traced.has_exited():
            expect(traced.was_killed(), traced.describe_exit())
        is_killed = traced.has_exited() and bool(steps) and steps[-1].is_unfinished
        self.lab.kill_all()
        return steps, is_killed

    def kill_before(self, index):
        """Other work of the program can change the number of a call, so a kill may miss its step."""
        for _ in range(10):
            steps, is_killed = self.trace(self.paths, self.steps[index].key())
            if is_killed and steps == self.steps[: index + 1]:
                return
            self.count_steps()
        raise Fault("no kill has hit this step")

    def check_release(self):
        """The earlier release must refuse the directory as soon as one of its files has changed."""
        for name, stored in self.early.items():
            file = self.dir / name
            if not file.is_file() or file.read_bytes() != stored:
                release = (self.dir / "release").read_text().strip()
                same(f"`release`, once {name} has changed", release, self.lab.build.version())

    def count_steps(self):
        steps, _ = self.trace(self.paths)
        same("the steps", steps, self.steps)
        self.steps = steps

    def run(self):
        copy(self.changed_dir(), self.stored)
        self.steps, _ = self.trace()
        self.remember_result()

        # Calls on other files are not counted, because their number varies.
        self.paths = {path for step in self.steps for path in step.paths}
        self.count_steps()

        for index, step in enumerate(self.steps):
            with open(self.lab.logs / "kill-points.txt", "a") as log:
                print(step, file=log)
            try:
                self.kill_before(index)
                self.check_release()
                self.check()
                self.lab.kill_all()
                self.watch.check(rebuilt=[])
            except Fault as fault:
                raise Fault(f"after a kill before {step}: {fault}") from None

        self.check_last()
        return len(self.steps)

    def remember_result(self):
        """Is called after a migration that was not interrupted."""

    def check_last(self):
        self.kind.check(self.lab, self.expected)


class Fence(FileMigration):
    DIRECTORY = "group/2"
    FILES = r"release.*|vote/(standing|generation_state).*"
    EARLY = ("vote/standing-0", "vote/standing-1")
    LAST = r"unlink.*/standing-0"

    def command(self):
        group = Group(self.lab)
        own = {"data_dir": str(self.dir), "address": group.address(2)}
        return ["keeper", group.kind, json.dumps(group.settings | own)]

    def check(self):
        # The second start has only what the first has made of the fence.
        for _ in range(2):
            group = Group(self.lab).start(2)
            self.check_node(group.nodes[2])
            group.kill()
            same("the early files", list(self.dir.glob("vote/standing*")), [])

    def check_node(self, node):
        self.lab.until("node 2 is left out", lambda: is_left_out(node))


class LiftedFence(Fence):
    """The early files are stale, because a later release has added the node again."""

    def check_node(self, node):
        self.lab.until("node 2 waits for its peers", lambda: "Peers" in node.ask("status")["why"])
        expect(not is_left_out(node), "a fence that was lifted has returned")


class QueueSnapshot(FileMigration):
    """A node cannot show its jobs without its peers, and reading them changes the queue.

    So each kill must lead to the very files of a conversion that was not interrupted, and the jobs
    are read from those once.
    """

    DIRECTORY = "1"
    FILES = r"release.*|snapshot-taken.*|value-owned.*|store/snapshot.*"
    EARLY = ("store/snapshot",)
    LAST = r"unlink.*/snapshot-old"

    def command(self):
        peers = Queue(self.lab).peers
        words = ["queue", "--dir", self.dir, "--address", peers[0], "--peers", ",".join(peers)]
        return [*words, "--clients", f"{self.lab.host(1)}:{CLIENT_PORT}"]

    def remember_result(self):
        self.converted = contents(self.dir / "store")

    def check(self):
        queue = Queue(self.lab).start(1)
        state = ["outrigger", "group", "--peers", queue.peers[0], "state", "--json"]

        def answers():
            nodes = json.loads(self.lab.execute(*state).stdout or "{}").get("nodes", [])
            return any(node.get("role") for node in nodes)

        self.lab.until("node 1 answers", answers)
        same("the store", contents(self.dir / "store"), self.converted)

    def check_last(self):
        queue = Queue(self.lab, **self.expected)
        if queue.start(*NODES).primary() != 1:
            switchover = ["--peers", ",".join(queue.peers), "switchover", "--to", queue.peers[0]]
            self.lab.retry(
                "node 1 takes over", lambda: self.lab.run("outrigger", "group", *switchover)
            )
        same("the primary", queue.primary(), 1)
        queue.compare()


class ClusterFile(FileMigration):
    """A file that is converted in memory, and gets its new format with the first ordinary save."""

    def changed_dir(self):
        return self.lab.data / "cluster"

    def check(self):
        cluster = Cluster(self.lab).start_agents(1, 2)
        cluster.rows = self.expected["rows"]
        cluster.compare()
        same("the catalog", cluster.catalog(), self.expected["catalog"])
        self.check_cluster(cluster)

    def check_cluster(self, cluster):
        """Makes further checks while the cluster runs."""


class AgentState(ClusterFile):
    DIRECTORY = "cluster/h2/agent"
    FILES = r"agent-.*"
    EARLY = ("agent-0", "agent-1")
    LAST = r"rename.*/agent-1"

    def start_peers(self):
        # The agent saves its state when it learns the epoch of a coordinator that has restarted.
        Cluster(self.lab).start_agents(1)

    def command(self):
        return ["outrigger", "agent", "--config", self.dir.with_suffix(".toml")]


class Catalog(ClusterFile):
    """The standby writes a checkpoint as soon as it has started."""

    DIRECTORY = "cluster/h2/standby"
    FILES = r"store/.*"
    EARLY = ("store/catalog-0", "store/catalog-1")
    LAST = r"rename.*/catalog-1"

    def command(self):
        files = self.dir.parent.glob("agent/instances/*.toml")
        config = next(file for file in files if f'"{self.dir}"' in file.read_text())
        return ["outrigger", "coordinator", "--config", config]

    def check_cluster(self, cluster):
        cluster.retry("switchover", "--content=-1", "-a")
        same("the coordinator", cluster.instance(-1, "p")["datadir"], str(self.dir))
        same("the standby's catalog", cluster.catalog(), self.expected["catalog"])


class WarehouseTables:
    """The client is killed before its first request, then before its second, and so on.

    Each content that it migrates saves the next client some requests, so the count then starts anew.
    """

    EARLY = ("id",)
    MIGRATED = ("id", "hash", "caller", "key_hash")
    STATEMENTS = ("BEGIN IMMEDIATE", "COLUMN hash", "COLUMN caller", "COLUMN key_hash", "COMMIT")
    # The warehouse adds this to the port of an instance.
    CLIENT_PORT_OFFSET = 10_000

    def __init__(self, lab, _kind, tables):
        self.lab = lab
        self.tables = tables
        self.warehouse = Warehouse(lab)
        self.interrupted = []

    def ask(self, instance, statement):
        """Goes past the client, which would complete the migration."""
        host = self.warehouse.host(int(instance["hostname"].removeprefix("h")))
        port = instance["port"] + self.CLIENT_PORT_OFFSET

        def select():
            answer = json.loads(self.lab.ask_line(host, port, json.dumps([statement])))
            expect("rows" in answer, f"{statement}: {answer}")
            return answer["rows"]

        return self.lab.retry("a content answers", select)

    def write_ids(self):
        return [
            self.ask(it, "SELECT id FROM warehouse_writes ORDER BY id") for it in self.primaries
        ]

    def count_migrated(self):
        select = "SELECT name FROM pragma_table_info('warehouse_writes') ORDER BY cid"
        found = [tuple(name for (name,) in self.ask(it, select)) for it in self.primaries]
        expect(set(found) <= {self.EARLY, self.MIGRATED}, f"a migration is half done: {found}")
        return found.count(self.MIGRATED)

    def kill_before(self, number):
        """Returns whether the client has come as far as this request."""
        command = ["warehouse", "query", "SELECT 1"]
        environment = self.warehouse.client_environment()
        traced = Traced(self.lab, command, ["sendto"], (), ("sendto", number), env=environment)
        traced.wait()
        if not traced.was_killed():
            expect(traced.popen.returncode == 0, traced.describe_exit())
            return False

        self.interrupted.append(traced.calls()[-1].arguments)
        with open(self.lab.logs / "kill-points.txt", "a") as log:
            print(number, self.interrupted[-1], file=log)
        return True

    def run(self):
        watch = Watch(self.lab)
        instances = self.warehouse.start(1, 2, 3).instances()
        self.primaries = [it for it in instances if it["content"] >= 0 and it["role"] == "p"]
        ids = self.write_ids()
        same("the migrated contents", self.count_migrated(), 0)

        while (migrated := self.count_migrated()) < len(self.primaries):
            for number in count(1):
                is_killed = self.kill_before(number)
                same("the ids of the loads", self.write_ids(), ids)
                if self.count_migrated() > migrated:
                    break
                expect(is_killed, "the client has finished without migrating")

        for statement in self.STATEMENTS:
            expect(any(statement in it for it in self.interrupted), f"no kill before {statement}")

        check_old_tables(self.warehouse, self.tables)
        self.lab.kill_all()
        watch.check(rebuilt=[])
        return len(self.interrupted)


# Each migration, with the release and the kind of the data that it takes over.
MIGRATIONS = {
    "fence": (Fence, "ae661369", "group-fenced"),
    "fence-repeated": (Fence, "3212d60e", "fence-repeated"),
    "fence-lifted": (LiftedFence, "3212d60e", "fence-lifted"),
    "queue": (QueueSnapshot, "ae661369", "queue"),
    "warehouse": (WarehouseTables, "ae661369", "warehouse"),
    "agent": (AgentState, "ae661369", "cluster-killed"),
    "catalog": (Catalog, "ae661369", "cluster-killed"),
}


def run(name, options):
    migration, commit, kind_name = MIGRATIONS[name]
    kind = KINDS[kind_name]
    with Lab(kind.lab_name, kind.net, Build(options.target), options.logs / name) as lab:
        expected = Corpus(options.corpora, commit).unpack(kind_name, lab)
        kills = migration(lab, kind, expected).run()

    expect(kills, "the migration was never killed")
    return f"{kills} kill points", kills


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="MIGRATION", help=", ".join(MIGRATIONS))
    parser.add_argument("--target", type=Path, default=TARGET, help="Cargo's target directory")
    parser.add_argument("--corpora", type=Path, default=CORPORA, help="the corpora's directory")
    parser.add_argument("--logs", type=Path, default=TARGET / "upgrades/logs/kills")
    options = parser.parse_args()
    if not MIGRATIONS.keys() >= set(options.names):
        parser.error(f"the migrations are: {', '.join(MIGRATIONS)}")

    kills = {
        name: attempt(name, partial(run, name, options)) for name in options.names or MIGRATIONS
    }
    if failed := [name for name in kills if not kills[name]]:
        sys.exit(f"FAILED: {', '.join(failed)}; the logs are in {options.logs}")
    print(f"ok: {sum(kills.values())} kill points")


if __name__ == "__main__":
    exit_on_sigterm()
    main()

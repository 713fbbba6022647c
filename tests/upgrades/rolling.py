"""Upgrades a group and a cluster host by host, while a client keeps writing.

    OUTRIGGER_PREVIOUS=DIR rolling.py [group] [cluster]

DIR is the `debug` directory of the previous release, with `outrigger` and `examples/keeper`.

That release starts an archive, goes through a forced recovery and grows back. While both releases
run, the primaries move between them, so that each continues the archive of the other.
"""

import argparse
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path

from archives import Archive
from builds import TARGET, Build
from cluster import Cluster
from corpus import attempt, exit_on_sigterm
from expectations import expect, parse_rows, same
from group import Group
from kinds.clusters import restore
from kinds.groups import restoring_group
from lab import PATIENCE, Lab
from side_effects import Watch
from writer import Moment, Writer


class History:
    """The restore points of a group or a cluster, with the rows that each must have."""

    def __init__(self, system, archive):
        self.system = system
        self.archive = archive
        self.points = {}

    def mark_at_rest(self, name):
        self.system.mark(name)
        self.points[name] = Moment(0, 0), dict(self.system.rows)

    def mark(self, name, writer):
        """Makes the present primaries upload a snapshot, and then some log with a restore point."""
        writer.advance()
        self.archive.take_snapshot()
        writer.advance()
        self.points[name] = writer.during(partial(self.system.mark, name)), dict(self.system.rows)
        writer.advance()

    def compare(self, name, found):
        moment, other_rows = self.points[name]
        moment.compare(f"the rows at `{name}`", found, other_rows)

    def summary(self, writer):
        return f"{writer.count} writes during the upgrade; restored to {', '.join(self.points)}"


def watch_from_now(lab):
    """A forced recovery rebuilds replicas, and an upgrade must not. So the earlier messages go."""
    for log in [*lab.logs.glob("*.log"), *lab.data.glob("**/agent/instances/*.log")]:
        with open(lab.logs / "before-the-upgrade.txt", "a") as earlier:
            print(log, log.read_text(errors="replace"), sep="\n", file=earlier)
        os.truncate(log, 0)
    return Watch(lab)


class SharedKeeper:
    """Lets the test and its writer take turns at a keeper, which has only one pair of pipes."""

    def __init__(self, keeper):
        self.keeper = keeper
        self.name = keeper.name
        self.turn = threading.RLock()
        self.is_running = True

    def ask(self, verb, argument=None):
        with self.turn:
            expect(self.is_running, f"{self.name} does not run")
            return self.keeper.ask(verb, argument)

    def ask_unless_busy(self, verb, argument):
        expect(self.turn.acquire(blocking=False), f"{self.name} is busy")
        try:
            return self.ask(verb, argument)
        finally:
            self.turn.release()

    def stop(self):
        with self.turn:
            self.is_running = False
            self.keeper.stop()

    def kill(self):
        with self.turn:
            self.is_running = False
            self.keeper.kill()


class RollingGroup(Group):
    # The sessions of `Group.write` have lower numbers.
    WRITER_SESSION = 100

    def __init__(self, lab, **settings):
        super().__init__(lab, **settings)
        self.entrances = {}
        self.attempts = 0

    def start(self, *numbers, program="previous-keeper"):
        super().start(*numbers, program=program)
        for n in numbers:
            self.entrances[n] = self.nodes[n] = SharedKeeper(self.nodes[n])
        return self

    def put(self, number, key, text):
        """Writes through each node in turn, so that each release forwards to the other."""
        self.attempts += 1
        node = self.entrances[1 + self.attempts % len(self.entrances)]
        count, _ = node.ask_unless_busy("write", [[key, text], [self.WRITER_SESSION, number + 1]])
        same("the reply to a write", count, len(self.rows) + number + 1)

    def switch_over(self, n):
        if self.ready().primary() != n:
            self.administer("switchover", "--to", self.address(n))
        same("the primary", self.ready().primary(), n)

    def upgrade(self, n, writer):
        self.ready().nodes.pop(n).stop()
        writer.advance()
        self.start(n, program="keeper").ready()

    def recover_by_force(self):
        """Node 1 goes on alone, and the others are added again."""
        self.compare()
        self.kill()
        lost = f"{self.address(2)},{self.address(3)}"
        self.start(1).administer("force-primary", "--lost", lost, "--accept-data-loss")
        self.fill("alone", 10)

        for n in (2, 3):
            self.start(n).administer("add-node", self.address(n))
            self.ready()


def upgrade_group(lab, previous):
    lab.install(previous, "keeper", "previous-keeper")
    lab.install(previous, "outrigger")
    archive = Archive(lab).create()
    group = RollingGroup(lab, **archive.settings()).start(1, 2, 3).init()
    history = History(group, archive)

    group.fill("first", 20)
    history.mark_at_rest("first-generation")
    group.recover_by_force()
    watch = watch_from_now(lab)

    with archive.only_extended(), Writer(lab, group.put) as writer:
        history.mark("before", writer)

        group.upgrade(1, writer)
        group.switch_over(1)
        history.mark("new-primary", writer)
        group.switch_over(3)
        history.mark("old-primary", writer)
        # So far, the administrator has used the previous release.
        archive.backup("verify")
        lab.install(lab.build, "outrigger")

        # The only node of the previous release is killed as the primary, and catches up again.
        group.upgrade(2, writer)
        group.switch_over(3)
        group.nodes.pop(3).kill()
        history.mark("failed-over", writer)
        group.start(3).switch_over(3)
        history.mark("last-old-primary", writer)

        group.upgrade(3, writer)
        history.mark("after", writer)

    for node in group.ready().replicas():
        Moment(writer.count, writer.count + 1).compare(node.name, group.read(node), group.rows)
    group.stop()
    watch.check(rebuilt=[])

    with archive.only_read():
        archive.backup("verify")
        for name in history.points:
            restored = restoring_group(lab, group.kind, archive, name, f"restored-{name}")
            history.compare(name, restored.read(restored.start(9).init().nodes[9]))
            restored.stop()
    return history.summary(writer)


class RollingCluster(Cluster):
    """Each host has its own copy of the program, which an upgrade replaces."""

    CONTENTS = (-1, 0, 1)

    def start_agents(self, *hosts):
        for h in hosts:
            super().start_agents(h, program=f"outrigger-h{h}")
        return self

    def put(self, number, key, text):
        """Writes with the client of each release in turn."""
        self.run("kv", "put", key, text, program=["previous-client", "client"][number % 2])

    def switch_over(self, h):
        """Moves the coordinator and all primaries to a host."""
        for content in self.CONTENTS:
            if self.healthy().instance(content, "p")["hostname"] != f"h{h}":
                self.retry("switchover", f"--content={content}", "-a")
            same("the primary's host", self.healthy().instance(content, "p")["hostname"], f"h{h}")

    def upgrade(self, h):
        self.lab.install(self.lab.build, "outrigger", f"outrigger-h{h}")
        self.agents.pop(h).signal_and_wait(signal.SIGHUP)
        self.start_agents(h)

        def restart():
            done = self.execute("restart", "--host", f"h{h}", "-a", "--timeout", PATIENCE)
            # The coordinator refuses until it has connected to the new agent.
            return "no agent reports a process" not in done.stderr and done

        done = self.lab.until("the new agent has reported its instances", restart)
        expect(done.returncode == 0, f"`restart` has failed: {done.stderr}")
        self.healthy()

        # Else the test could pass with instances that still run the replaced file.
        programs = [os.readlink(f"/proc/{pid}/exe") for pid in self.server_pids()]
        same("the replaced programs", [it for it in programs if it.endswith("(deleted)")], [])

    def server_pids(self):
        files = self.dir.glob("h*/agent/instances/*.pid")
        return [file.read_text().split()[0] for file in files]

    def recover_by_force(self):
        """Host 2 goes on alone with the standby, and host 1 rejoins."""
        self.compare_replicas()
        self.kill()
        self.start_agents(2).run("standby", "activate", "--lost", "h1", "-a")
        self.load("alone", 20)
        self.start_agents(1).recover()


def upgrade_cluster(lab, previous):
    for name in ["outrigger", "previous-client", "outrigger-h1", "outrigger-h2"]:
        lab.install(previous, "outrigger", name)
    lab.install(lab.build, "outrigger", "client")
    archive = Archive(lab).create()
    cluster = RollingCluster(lab, **archive.settings()).create(2)
    history = History(cluster, archive)

    cluster.load("first", 100)
    history.mark_at_rest("first-generation")
    cluster.recover_by_force()
    watch = watch_from_now(lab)

    with archive.only_extended(), Writer(lab, cluster.put) as writer:
        history.mark("before", writer)

        cluster.upgrade(1)
        cluster.switch_over(1)
        history.mark("new-primaries", writer)
        cluster.switch_over(2)
        history.mark("old-primaries", writer)
        # So far, the administrator has used the previous release.
        archive.backup("verify", "--deep")
        lab.install(lab.build, "outrigger")

        cluster.kill_primary(0)
        history.mark("failed-over", writer)
        cluster.recover()

        cluster.upgrade(2)
        history.mark("after", writer)

    Moment(writer.count, writer.count + 1).compare("the cluster", cluster.scan(), cluster.rows)
    cluster.compare_replicas()
    cluster.stop()
    watch.check(rebuilt=[])

    exports = {}
    with archive.only_read():
        archive.backup("verify", "--deep")
        for name in history.points:
            exports[name] = parse_rows(archive.backup("export", "--to", name))
            history.compare(name, exports[name])

    for name in ["before", "old-primaries", "after"]:
        restore(lab, archive, name, exports[name], segments_per_host=1).kill()
    return history.summary(writer)


# The networks differ from those of all kinds in the corpora, so that the gate can run meanwhile.
UPGRADES = {"group": (200, upgrade_group), "cluster": (201, upgrade_cluster)}


def run(name, previous, options):
    net, upgrade = UPGRADES[name]
    with Lab(f"rolling-{name}", net, Build(options.target), options.logs / name) as lab:
        return upgrade(lab, previous), True


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="|".join(UPGRADES), help="upgrade only these")
    parser.add_argument("--target", type=Path, default=TARGET, help="Cargo's target directory")
    parser.add_argument("--logs", type=Path, default=TARGET / "upgrades/logs/rolling")
    options = parser.parse_args()
    if not UPGRADES.keys() >= set(options.names):
        parser.error(f"the names are: {', '.join(UPGRADES)}")
    if "OUTRIGGER_PREVIOUS" not in os.environ:
        parser.error("OUTRIGGER_PREVIOUS is not set")

    previous = Build(Path(os.environ["OUTRIGGER_PREVIOUS"]).resolve().parent)
    names = options.names or UPGRADES
    failed = [name for name in names if not attempt(name, partial(run, name, previous, options))]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}; the logs are in {options.logs}")


if __name__ == "__main__":
    exit_on_sigterm()
    main()

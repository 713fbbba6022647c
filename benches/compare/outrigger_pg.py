"""Compares `outrigger-pg` with a synchronous standby and with pg_receivewal, in turns.

    OUTRIGGER_BIN=target/release LAB_DIR=D python3 benches/compare/outrigger_pg.py [PART...]

The parts are rivals, rates, pauses, take_over and memory. All processes share this host and the
disk of D. TURNS is the number of turns.
The peers use no TLS, so the rates are without it, except between the nodes of `three_with_tls`.
"""

import collections
import itertools
import os
import re
import shutil
import signal
import sys
import time
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/postgresql"))
from failovers import protected
from lab import Group, Party, Server, Writers, main, run, until

TURNS = int(os.environ.get("TURNS", 7))
SHAPES = {"one_node": dict(size=1), "two_copies": dict(replicas=2), "three_with_tls": {}}


def show(what, values):
    print(f"{what:58} {median(values):8.2f}  ({min(values):.2f} to {max(values):.2f})", flush=True)


def primary_with(name):
    """Returns a server of its own for each kind of standby, so that they can alternate quickly."""
    a = Server(f"for_{name}").create("", max_wal_size="8GB", autovacuum="off")
    if name == "standby":
        Server(name).copy(a).follow(a)
    elif name == "receivewal":
        run(f"mkdir {name}")
        Party(name).spawn(f"pg_receivewal -d 'host={a.host} application_name={name}' -D {name} --synchronous")
    else:
        security = {} if "tls" in name else dict(tls=None, admin_tls=None, plaintext=True)
        Group([a], prefix=name, name=name, metrics=None, **SHAPES[name], **security).protect(a, name)
    a.configure(synchronous_standby_names=name).sql("create table plain (n bigint)")
    warm_up(a)
    return a


def warm_up(a):
    """After its first snapshot, a node reuses the files of its log."""
    a.sql("""select pg_logical_emit_message(true, 'x', pg_read_binary_file('/dev/urandom', 0, 1000000))
        from generate_series(1, 80)""")


def commits_per_second(a, clients, seconds=1):
    script = "<<<'insert into plain values (1)'"
    output = run(f"pgbench -h {a.host} -n -M prepared -T {seconds} -c {clients} -f - {script}")
    assert "tps = " in output, output
    return float(re.search(r"tps = ([\d.]+)", output)[1])


def rates():
    primaries = {name: primary_with(name) for name in ["standby", "receivewal", *SHAPES]}
    found = collections.defaultdict(list)
    os.sync()
    for _, clients, (name, a) in itertools.product(range(3 * TURNS), [1, 16], primaries.items()):
        found[name, clients].append(commits_per_second(a, clients))
    for (name, clients), own in found.items():
        peer = {"standby": None, "one_node": "receivewal"}.get(name, "standby")
        show(f"{name}, {clients} clients, " + (f"to {peer}" if peer else "commits per second"),
             [it / other for it, other in zip(own, found[peer, clients])] if peer else own)


def with_slow_syncs(line):
    """Delays each sync by 6 ms. The repository may be closed to the servers' user."""
    script = shutil.copy(Path(__file__).with_name("slow_syncs.py"), ".")
    return f"/usr/bin/python3 {script} 0.006 {line}"


def three_hosts(kind):
    """Returns a primary that has a standby, the third host's process with its command, and a
    function that waits until the set-up is complete."""
    a = Server(f"{kind}_a").create("", max_wal_size="8GB", autovacuum="off")
    a.sql("create table plain (n bigint)")
    b = Server(f"{kind}_b").copy(a).follow(a)
    group = None
    if kind == "outrigger":
        group = Group([a, b], metrics=None, tls=None, admin_tls=None, plaintext=True).protect(a)
        third = group.mirror()
        line = f"outrigger-pg serve --config {third.name}.toml"
    elif kind == "receivewal":
        run("mkdir wal")
        line = f"pg_receivewal -d 'host={a.host} application_name=receiver' -D wal --synchronous"
        third = Party("receiver").spawn(line)
    else:
        third = Server("third").copy(a).follow(a)
        line = f"postgres -D third -h {third.host}"
    if not group:
        a.configure(synchronous_standby_names=f"ANY 1 ({b.name}, {third.name})")

    def settle():
        position = a.position()
        flushed = f"select count(*) from pg_stat_replication where flush_lsn >= '{position}'"
        until(lambda: a.sql(flushed) == 2, what="both receivers have caught up")
        b.replays(position)
        if group:
            assert group.protect(a).primary() != third, "the third host is the group's primary"

    warm_up(a)
    return a, third, line, settle


def rivals():
    """Three uses of a third host beside a primary and its standby: the group's third node,
    ANY 1 (standby, pg_receivewal), and ANY 1 of two standbys."""
    shapes = {kind: three_hosts(kind) for kind in ["receivewal", "two_standbys", "outrigger"]}
    for disks in "equal disks", "one slow disk":
        for _, third, line, settle in shapes.values():
            if disks == "one slow disk":
                third.stop()
                third.spawn(with_slow_syncs(line))
            settle()
        os.sync()

        found = collections.defaultdict(list)
        for _, clients, kind in itertools.product(range(TURNS), [1, 16], shapes):
            a, _, _, settle = shapes[kind]
            found[kind, clients].append(commits_per_second(a, clients, seconds=2))
            settle()
        for (kind, clients), own in found.items():
            show(f"{disks}, {clients} clients, {kind}, per second", own)
        for clients, rival in itertools.product([1, 16], ["receivewal", "two_standbys"]):
            pairs = zip(found["outrigger", clients], found[rival, clients])
            show(f"{disks}, {clients} clients, outrigger to {rival}", [a / b for a, b in pairs])


def pauses():
    group, a = protected(1, initdb="", takeover=None)
    writers = Writers(a, pause=0.001)
    for role in group.primary, group.mirror:
        for fault in signal.SIGKILL, signal.SIGSTOP:
            longest = []
            for _ in range(TURNS):
                group.protect(a)
                node, first = role(), len(writers.times) - 1
                node.signal(fault)
                times = sorted(writers.commit(500).times[first:])
                longest.append(max(after - before for before, after in zip(times, times[1:])))
                node.kill()
                node.start()
            show(f"pause after {fault.name} of the group's {role.__name__}, s", longest)


def take_over():
    """Patroni runs its hook before the promotion, so this is the time that it adds."""
    group, a, b = protected(initdb="", takeover=None)
    times = []
    for _ in range(TURNS):
        b.follow(a).replays(a.position())
        b.follow()
        Writers(a, pause=0).commit(2000)
        group.protect(a).primary().kill()
        a.kill()
        began = time.monotonic()
        group.take_over(b, "")
        times.append(time.monotonic() - began)
        group.restart()
        a, b = b.promote(), a.rewind(b)
    show("take-over, 2,000 commits behind, one node killed too, s", times)


def memory():
    group, a = protected(1, initdb="", takeover=None)
    start, began = a.position(), time.monotonic()
    a.sql("create table bulk (line text)")
    while a.sql(f"select pg_current_wal_flush_lsn() - '{start}'") < 4 << 30:
        a.sql("truncate bulk; insert into bulk select repeat('x', 1000) from generate_series(1, 1e6)")
    show("bulk load of 4 GiB, s", [time.monotonic() - began])
    peaks = [Path(f"/proc/{it.process.pid}/status").read_text() for it in group.nodes]
    show("peak memory of a node, MiB", [int(re.search(r"VmHWM:\s*(\d+)", it)[1]) / 1024 for it in peaks])
    until(lambda: all(len(it.segments()) <= 66 for it in group.nodes), what="the log is trimmed")
    show("its disk space, with 1 GiB kept, MiB", [int(run(f"du -sm {it.name}").split()[0]) for it in group.nodes])


main([rivals, rates, pauses, take_over, memory])

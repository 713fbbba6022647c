"""Random kills, pauses and partitions of two servers and three nodes under load.

    unshare --net python3 tests/postgresql/chaos.py [FAULTS] [SEED]      (as root, with nft and ip)

Up to three faults overlap. Commits have to go on while they last, if a majority of the nodes is
left; the standby takes over if the primary is hit. A node that is `cut` loses only its links to the
servers, so it still counts for the majority. Old primaries keep their clients. At the end
every acknowledged row has to be there, and pg_amcheck has to pass.
"""

import collections
import os
import random
import signal
import sys
import time

from corners import ARCHIVE
from failovers import protected
from lab import Writers, laboratory, run, run_as_self


def nft(rules):
    run_as_self("nft -f -", input=rules)


def hurt(victim, kind, others):
    if kind == "kill":
        victim.kill()
    elif kind == "pause":
        victim.signal(signal.SIGSTOP)
    else:
        pairs = [pair for other in others for pair in [(victim, other), (other, victim)]]
        nft("".join(f"add rule ip lab out meta skgid {a.gid} ip daddr {b.host} drop\n" for a, b in pairs))


def main(faults, seed):
    chance, counts = random.Random(seed), collections.Counter()
    print(f"seed {seed}", flush=True)
    run("mkdir archive")
    group, primary, standby = protected(takeover=None, archive_command=ARCHIVE, max_log_bytes=32 << 20,
                                        checkpoint_bytes=4 << 20)
    for server in primary, standby:
        server.configure(restore_command="cp ../archive/%f %p", wal_keep_size="64MB")
    standby.follow(primary)
    parties, writers, failovers = [primary, standby, *group.nodes], [Writers(primary, 4)], 0
    while counts.total() < faults:
        writers[-1].commit(10)
        primary.write_alone(chance.choice([10, 10, 300_000]))
        hit = {it: chance.choice(["kill", "pause", "partition"])
               for it in chance.sample(parties, chance.randint(1, 3))}
        if chance.random() < 0.3:
            hit.popitem()
            hit[chance.choice([group.primary(), chance.choice(group.nodes)])] = "cut"
        print(counts.total(), *(f"{kind} {it.name}" for it, kind in hit.items()), sep=", ", flush=True)
        for victim, kind in hit.items():
            time.sleep(chance.random() / 10)
            others = group.nodes if victim in group.nodes and chance.random() < 0.5 else parties
            if kind == "cut":
                others = chance.choice([[primary], [primary, standby]])
            hurt(victim, kind, set(others) - {victim})
            counts[kind] += 1
        has_majority = sum(hit.get(it) in (None, "cut") for it in group.nodes) >= 2
        is_replaced = primary in hit and standby not in hit and has_majority
        if is_replaced:
            group.take_over(standby)
            primary, standby, failovers = standby, primary, failovers + 1
            writers.append(Writers(primary, 4))
        if has_majority and primary not in hit:
            writers[-1].commit(10)
        else:
            time.sleep(chance.random() * 2)

        nft("flush chain ip lab out")
        for victim, kind in hit.items():
            victim.signal(signal.SIGCONT)
            if kind == "kill":
                victim.start()
        if hit.get(primary) == "kill":
            writers.append(Writers(primary, 4))
        if is_replaced:
            writers.insert(0, stale := Writers(standby, 1))
            writers[-1].commit(50)
            standby.rewind(primary)
            assert not stale.rows, "a replaced primary has acknowledged a commit"
        assert all(it.is_running() for it in parties), "a process has exited by itself"
        group.shows("protected", 0)

    everything = writers[-1].stop()
    everything.rows = [row for it in writers for row in it.rows]
    run(f"pg_amcheck -h {primary.host} --all --install-missing --heapallindexed --parent-check")
    standby.replays(primary.position())
    lost = everything.lost(primary) + everything.lost(standby)
    print(f"{dict(counts)}, {failovers} failovers, {len(everything.rows)} rows acknowledged, {lost} lost")
    assert not lost


assert os.readlink("/proc/self/ns/net") != os.readlink(f"/proc/{os.getppid()}/ns/net"), __doc__
run_as_self("ip link set lo up")
nft("add table ip lab\nadd chain ip lab out { type filter hook output priority 0; }")
given = [int(it) for it in sys.argv[1:]]
with laboratory():
    main(*given, *[1000, random.randrange(1 << 20)][len(given):])

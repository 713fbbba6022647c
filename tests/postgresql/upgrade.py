"""A group of `outrigger-pg` is upgraded from an earlier build, node by node under writes.

OUTRIGGER_PREVIOUS is the directory of the earlier build, which `.ci/soak upgrade` compiles.
"""

import os
import shutil
from pathlib import Path

from failovers import assert_complete, assert_refused, protected
from lab import PORT, Writers, main, until
from retention import MIB, write

PREVIOUS = Path(os.environ["OUTRIGGER_PREVIOUS"]).resolve()


def two_releases_in_one_group_lose_no_commit():
    shutil.copy(PREVIOUS / "outrigger-pg", "previous-pg")
    # The base backups are older than all rows, so they can get the rows only from the group.
    group, a, b, c, d = protected(4, program="previous-pg")
    first, second, third = group.nodes
    writers = []

    # The first two failovers kill the only node of one build, so the other build has to take over:
    # first the earlier build, and then the current one. The last one follows the whole upgrade.
    for upgraded, killed, server, backup in [
        (first, first, a, b),
        (second, third, b, c),
        (third, second, c, d),
    ]:
        load = Writers(server)
        upgrade(group, upgraded, server, load)
        switch_over(group, killed, server)
        load.commit()

        # PostgreSQL is killed too, because it would send again whatever the group had lost.
        server.kill()
        killed.kill()
        writers.append(load.stop())
        group.take_over(backup.follow())
        writers.append(assert_complete(backup, *writers))

        killed.start()
        group.protect(backup)


def commits_wait_for_a_standby_once_the_last_node_is_upgraded():
    shutil.copy(PREVIOUS / "outrigger-pg", "previous-pg")
    group, a, b = protected(program="previous-pg", max_log_bytes=8 * MIB)
    first, second, third = group.nodes
    load = Writers(a)
    upgrade(group, first, a, load)

    # The earlier build can still be rebuilt from the current one.
    switch_over(group, first, a)
    b.follow(a)
    write(a, 10)
    b.replays(a.position())
    third.kill()
    shutil.rmtree(third.name)
    third.start()
    until(third.segments, what="the node has segments again")

    upgrade(group, second, a, load)
    upgrade(group, third, a, load)
    group.shows("protected", 0)
    b.stop()
    write(a, 5)
    group.shows("makes commits wait")
    write(a, 5)
    assert_refused(group, a, f"commits wait for {b.host}:{PORT}")

    b.start()
    assert_complete(a, load.commit())


def upgrade(group, node, server, load):
    """Restarts a node with the current build, after stopping it while it is the group's primary."""
    switch_over(group, node, server)
    load.commit()
    node.stop()
    load.commit()

    node.program = "outrigger-pg"
    node.start()
    group.protect(server)
    load.commit()


def switch_over(group, node, server):
    """Makes a node the group's primary, and waits until all nodes are ready."""
    def attempt():
        if group.primary() != node:
            group.administer(f"switchover --to {node.address}")
        return group.protect(server).primary() == node
    until(attempt, what=f"{node.name} is the group's primary")


if __name__ == "__main__":
    main([two_releases_in_one_group_lose_no_commit,
          commits_wait_for_a_standby_once_the_last_node_is_upgraded])

"""A group of `outrigger-pg` is upgraded from an earlier build, node by node under writes.

OUTRIGGER_PREVIOUS is the directory of the earlier build, which `.ci/soak upgrade` compiles.
"""

import os
import shutil
from pathlib import Path

from failovers import assert_complete, protected
from lab import Writers, main, until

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
    main([two_releases_in_one_group_lose_no_commit])

"""A group of `outrigger-pg` is upgraded under writes, with an archive and after a forced recovery.

OUTRIGGER_PREVIOUS is the directory of the earlier build, with `outrigger` and `outrigger-pg`.
"""

import filecmp
import shutil
from pathlib import Path

from corners import ARCHIVE
from failovers import assert_complete, protected
from lab import BIN, Writers, main, row_numbers, run, until
from take_overs import go_on_alone
from upgrade import PREVIOUS, switch_over, upgrade


class History:
    """The restore points of a server, each with the rows that it must have and those it must lack."""

    def __init__(self, server):
        self.server = server
        self.points = {}

    def mark(self, name, load):
        """Creates a restore point, and waits until the group's present primary has archived it."""
        before = set(load.commit().rows)
        self.server.sql(f"select pg_create_restore_point('{name}')")
        # Rows are numbered before they are inserted, so higher numbers than this one come later.
        self.points[name] = before, next(row_numbers)

        load.commit()
        segment = self.server.sql("select pg_walfile_name(pg_switch_wal())")
        until(Path("archive", segment).exists, what=f"`{name}` is archived")

    def verify(self):
        """The archive has no gap, and each of its segments equals that of the server."""
        log = Path(self.server.name, "pg_wal")
        archived = sorted(file.name for file in Path("archive").glob("?" * 24))
        written = sorted(file.name for file in log.glob("?" * 24))
        assert archived == [name for name in written if archived[0] <= name <= archived[-1]]
        for name in archived:
            assert filecmp.cmp(log / name, Path("archive", name), shallow=False), name

    def restore_each(self, backup):
        """Takes a base backup from each point to the next, with the archive as its only source."""
        backup.configure(restore_command="cp ../archive/%f %p", recovery_target_action="pause")
        for name, (before, first_later) in self.points.items():
            backup.configure(recovery_target_name=name).follow()
            until(lambda: backup.sql("select pg_get_wal_replay_pause_state() = 'paused'"),
                  what=f"the recovery has reached `{name}`")

            found = set(backup.sql("select array_agg(n) from t"))
            assert before <= found, f"`{name}` lacks acknowledged rows"
            assert max(found) < first_later, f"`{name}` has later rows"
            backup.stop()


def install_commands(build):
    """Replaces the programs that the administrator runs."""
    for program in ["outrigger", "outrigger-pg"]:
        Path(program).unlink()
        shutil.copy(build / program, program)


def recover_by_force(group, server):
    """One node goes on alone, and the others are added again."""
    survivor, *lost = group.nodes
    go_on_alone(group, survivor)
    # The group does not resume by itself, because the base backups do not answer.
    until(lambda: group.ask("unfence") or True, what="the group accepts the server")
    group.protect(server)

    group.nodes += lost
    group.configure()
    for node in lost:
        node.start()
        until(lambda it=node: group.administer(f"add-node {it.address}"),
              what=f"{node.name} is added")
    group.protect(server)


def two_releases_continue_one_archive_after_a_forced_recovery():
    run("mkdir archive")
    shutil.copy(PREVIOUS / "outrigger-pg", "previous-pg")
    install_commands(PREVIOUS)
    # The base backups are older than all rows.
    group, a, b, c = protected(3, program="previous-pg", archive_command=ARCHIVE)
    first, second, third = group.nodes
    history = History(a)

    load = Writers(a)
    history.mark("first-generation", load)
    recover_by_force(group, a)
    history.mark("before", load)

    install_commands(BIN)
    for upgraded, earlier in [(first, second), (second, third)]:
        upgrade(group, upgraded, a, load)
        switch_over(group, upgraded, a)
        history.mark(f"new-{upgraded.name}", load)
        switch_over(group, earlier, a)
        history.mark(f"old-{earlier.name}", load)

    upgrade(group, third, a, load)
    history.mark("after", load)

    # The last rows are in no complete segment, so only the group has them.
    load.commit()
    a.kill()
    load.stop()
    history.verify()
    history.restore_each(b)

    group.take_over(c.configure(restore_command="cp ../archive/%f %p").follow())
    assert_complete(c, load)


if __name__ == "__main__":
    main([two_releases_continue_one_archive_after_a_forced_recovery])

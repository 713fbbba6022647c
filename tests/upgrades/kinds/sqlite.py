"""Groups on SQLite that were killed around a migration, or after a command had failed.

Each begins with the old release of `keeper/sqlite.rs`, and each check ends with the new one. Its
migration changes every row, so the rows show whether it has run once, and at which point of the log.
"""

import re
from functools import partial

from archives import Archive
from builds import has_sqlite_state
from expectations import Fault, same
from group import Group
from kind import Kind

OLD = {"KEEPER_RELEASE": "old"}
INDEX = "notes_by_value"
# Only the old release fails at this command.
FAILING = ["failing", "x"]


class Notes(Group):
    def __init__(self, lab, name="group", **settings):
        super().__init__(lab, "sqlite", name, **settings)

    def create(self):
        self.start(1, 2, 3, env=OLD).init().fill("a", 120)
        self.write("large", "x" * 200_000)
        return self

    def fill(self, prefix, count):
        super().fill(prefix, count)
        # A refusal is a reply too, which its client session stores.
        same("the reply to an empty key", self.send(["", "x"]), "Constraint")

    def read(self, node, token=None):
        return {key: text for key, text in super().read(node, token).items() if key != INDEX}

    def upgrade(self, n, hold=""):
        self.ready().nodes.pop(n).stop()
        self.start(n, env={"KEEPER_HOLD": hold})

    def switch_over(self, n):
        self.administer("switchover", "--to", self.address(n))

    def holding(self):
        """Returns the nodes that wait in the middle of a migration."""
        return [n for n, node in self.nodes.items() if "holding in" in node.log.read_text()]

    def migrate_rows(self):
        self.rows = {key: f"migrated {text}" for key, text in self.rows.items()}
        return self

    def wait_for_index(self):
        """The index is the last migration, so no node takes another turn after this."""
        for node in self.nodes.values():
            self.lab.until(f"{node.name} has the index", lambda it=node: INDEX in it.ask("rows"))
        return self.ready()

    def fail(self):
        """Leaves every replica waiting at a command that fails, and returns the command's LSN."""
        try:
            self.ready().nodes[1].ask("write", [FAILING, None])
        except Fault:
            pass
        else:
            raise Fault("the command has not failed")

        def lsn_to_skip():
            # A node waits at the command only once it has failed there and is started again.
            for n in [n for n, node in self.nodes.items() if "Stopped" in node.ask("status")["why"]]:
                self.nodes.pop(n).kill()
                self.start(n, env=OLD)

            peers = ",".join(map(self.address, self.nodes))
            done = self.lab.execute("outrigger", "group", "--peers", peers, "skip-command")
            return re.search(r"skip the command at LSN (\S+),", done.stdout + done.stderr)

        return self.lab.until("all replicas wait at the command", lsn_to_skip)[1]


def summary(group):
    return f"{len(group.rows)} rows, each migrated once or written later"


def store_before(lab):
    """Two nodes have the new release, and wait for the third."""
    group = Notes(lab).create()
    for n in (1, 2):
        group.upgrade(n)
    group.ready().fill("b", 10)
    group.compare()
    return group.contents()


def check_before(lab, expected):
    group = Notes(lab).adopt(expected).start(1, 2).start(3, env=OLD)
    group.compare()

    group.upgrade(3)
    group.migrate_rows().wait_for_index().exercise()
    return summary(group)


def store_in_migration(lab):
    """The primary has migrated, and has written more. Both mirrors are in the middle."""
    group = Notes(lab).create()
    group.upgrade(1)
    group.upgrade(2, hold="prefix")
    group.ready().switch_over(1)
    group.upgrade(3, hold="prefix")
    lab.until("both mirrors migrate", lambda: group.holding() == [2, 3])

    group.migrate_rows()
    group.nodes = {1: group.nodes[1]}
    group.fill("b", 10)
    return group.contents()


def store_in_index(lab):
    """All nodes have run the logged migration, and the first one creates its index."""
    group = Notes(lab).create()
    for n in (1, 2, 3):
        group.upgrade(n, hold="index")
    (busy,) = lab.until("a node creates its index", group.holding)

    group.migrate_rows()
    del group.nodes[busy]
    group.fill("b", 10)
    return group.contents()


def check_unfinished(lab, expected):
    group = Notes(lab).adopt(expected).start(1, 2, 3)
    group.wait_for_index().exercise()
    return summary(group)


def with_snapshot(lab):
    """Returns a group whose archive has a snapshot, so that a restore replays all that follows."""
    archive = Archive(lab).create()
    group = Notes(lab, **archive.settings()).create()
    group.mark("created")
    archive.take_snapshot()
    group.fill("b", 10)
    return group


def store_after(lab):
    group = with_snapshot(lab)
    for n in (1, 2, 3):
        group.upgrade(n)
    group.migrate_rows().wait_for_index().fill("c", 10)
    group.mark("end")
    group.compare()
    return group.contents()


def store_skipped(lab):
    group = with_snapshot(lab)
    group.administer("skip-command", group.fail(), "-a")
    group.ready().fill("c", 10)
    group.mark("end")
    group.compare()
    return group.contents()


def check_archived(lab, expected):
    archive = Archive(lab)
    with archive.only_read():
        restore = {"from": archive.url, "to": "end"}
        restored = Notes(lab, "restored", peers=[9], restore=restore).adopt(expected)
        restored.start(9).init().wait_for_index().compare()
        restored.compare_sessions()
        restored.stop()

    with archive.only_extended():
        group = Notes(lab, **archive.settings()).adopt(expected).start(1, 2, 3)
        group.wait_for_index().exercise()
        group.mark("upgraded")
    return f"{summary(group)}; also restored"


def check_skipped(lab, expected):
    """The new release could apply the command, so a forgotten skip shows as a row."""
    return check_archived(lab, Notes(lab).adopt(expected).migrate_rows().contents())


def store_waiting(lab):
    group = Notes(lab).create()
    group.fail()
    return group.contents()


def check_waiting(lab, expected):
    """With the corrected program, the command takes effect before the migration."""
    group = Notes(lab).adopt(expected)
    group.rows |= dict([FAILING])
    return check_unfinished(lab, group.migrate_rows().contents())


def lacks_sqlite_state(checkout):
    return None if has_sqlite_state(checkout) else "it has no `SqliteStateMachine`"


SqliteKind = partial(Kind, obstacle=lacks_sqlite_state)

KINDS = [
    SqliteKind("sqlite-after-migration", 31, store_after, check_archived),
    SqliteKind("sqlite-skipped", 32, store_skipped, check_skipped),
    SqliteKind("sqlite-before-migration", 33, store_before, check_before),
    SqliteKind("sqlite-in-migration", 34, store_in_migration, check_unfinished),
    SqliteKind("sqlite-in-index", 35, store_in_index, check_unfinished),
    SqliteKind("sqlite-waiting", 36, store_waiting, check_waiting),
]

"""The warehouse example, which is a cluster with an embedder's program.

A unique index sees only one content. So it refuses a repeated key only if that key is still sent to
the content that has it, and a changed hash shows as a duplicate.
"""

import csv
import io

from archives import Archive
from cluster import Cluster
from expectations import expect, same, unique_rows, value
from kind import Kind

TABLES = {
    "notes": "TEXT UNIQUE",
    "names": "TEXT UNIQUE COLLATE NOCASE",
    "numbers": "INTEGER UNIQUE",
}

# Keys that a hash may fold or trim, and other spellings of them that SQLite takes for equal.
KEYS = {
    "notes": [f"Key{n}" for n in range(1200)] + ["007", "7.0", "1e3", "-0", " pad ", "ÄB", "NaN"],
    "names": [f"Name{n}" for n in range(8)],
    "numbers": [f"{n:03}" for n in range(8)],
}
SPELLINGS = {
    "notes": [],
    "names": [f"NAME{n}" for n in range(8)],
    "numbers": [f"{n}.0" for n in range(8)],
}
# Each key needs a load of its own, so only the first comparison repeats more than these.
SAMPLE = KEYS["notes"][-10:-4]


class Warehouse(Cluster):
    def __init__(self, lab, name="cluster", offset=0, **settings):
        program = [str(lab.program("warehouse"))]
        super().__init__(lab, name, offset, program=program, **settings)

    def client_environment(self):
        return self.environment() | {"OUTRIGGER_COORDINATOR": self.coordinators()}

    def client(self, *words):
        return self.lab.run("warehouse", *words, env=self.client_environment())

    def create_table(self, table, key_type):
        self.client("execute", f"CREATE TABLE {table} (id {key_type}, text TEXT)")

    def load_command(self, table, keys):
        """Each row's text names the spelling with which it was loaded."""
        file = self.lab.tmp / "rows.csv"
        with open(file, "w", newline="", encoding="utf-8") as out:
            csv.writer(out).writerows([["id", "text"], *([key, value(key)] for key in keys)])
        return ["load", table, file, "--key", "id"]

    def insert(self, table, keys, *options):
        self.client(*self.load_command(table, keys), *options)

    def is_refused(self, table, key):
        words = self.load_command(table, [key])
        done = self.lab.execute("warehouse", *words, env=self.client_environment())
        is_refused = "UNIQUE constraint" in done.stderr
        expect(is_refused or done.returncode == 0, f"a load has failed: {done.stderr}")
        return is_refused

    def require_refused(self, table, keys):
        accepted = [key for key in keys if not self.is_refused(table, key)]
        expect(not accepted, f"the unique index of {table} has accepted {accepted} again")

    def table(self, name):
        """Returns the keys by their texts, because two contents may have equal keys."""
        lines = csv.reader(io.StringIO(self.client("query", f"SELECT text, id FROM {name}")))
        return unique_rows(list(lines)[1:])

    def compare_tables(self, tables):
        for name, rows in tables.items():
            same(f"the table {name}", self.table(name), rows)


def repeated_keys(table):
    return KEYS[table][-15:] + SPELLINGS[table]


def store(lab):
    archive = Archive(lab).create()
    warehouse = Warehouse(lab, **archive.settings()).create(3)

    for table, key_type in TABLES.items():
        warehouse.create_table(table, key_type)
    archive.take_snapshot()

    for table in TABLES:
        warehouse.insert(table, KEYS[table], "--id", f"first-{table}")

        # A release that hashes the spelling accepts some of these. It refuses each from then on.
        for key in SPELLINGS[table]:
            warehouse.is_refused(table, key)
        warehouse.require_refused(table, repeated_keys(table))

    tables = {table: warehouse.table(table) for table in TABLES}
    same("the table notes", tables["notes"], {value(key): key for key in KEYS["notes"]})
    warehouse.mark("end")
    warehouse.stop()
    return tables


def check_old_tables(warehouse, tables):
    for table in TABLES:
        warehouse.require_refused(table, repeated_keys(table))
    warehouse.compare_tables(tables)


def add_notes(warehouse, tables, prefix):
    keys = [f"{prefix}{n}" for n in range(2)]
    warehouse.insert("notes", keys)
    warehouse.require_refused("notes", keys)
    tables["notes"] |= {value(key): key for key in keys}


def add_tables(warehouse, tables):
    """A new table must be distributed like the old ones, or a join would miss rows."""
    for table in ["names", "numbers"]:
        name = f"new_{table}"
        warehouse.create_table(name, TABLES[table])
        warehouse.insert(name, KEYS[table])
        # Each content then refuses exactly the spellings that it has refused in the old table.
        for key in SPELLINGS[table]:
            was_refused = value(key) not in tables[table]
            same(f"whether {name} refuses {key}", warehouse.is_refused(name, key), was_refused)

        tables[name] = dict(tables[table])
        same(
            f"a join with {table}",
            warehouse.table(f"{table} JOIN {name} USING (id, text)"),
            tables[name],
        )


def check(lab, stored):
    tables = {name: dict(rows) for name, rows in stored.items()}
    archive = Archive(lab)
    warehouse = Warehouse(lab)

    with archive.only_extended():
        warehouse.start(1, 2, 3).compare_tables(tables)
        # The stored ids of a load make its repetition succeed, and add nothing.
        warehouse.insert("notes", KEYS["notes"], "--id", "first-notes")
        check_old_tables(warehouse, tables)
        add_notes(warehouse, tables, "Upgraded")
        add_tables(warehouse, tables)

        warehouse.kill_primary(0)
        add_notes(warehouse, tables, "FailedOver")
        warehouse.recover()

        warehouse.restart()
        warehouse.require_refused("notes", SAMPLE)
        warehouse.compare_tables(tables)
        warehouse.mark("upgraded")
        warehouse.stop()

    for target, wanted in [("end", stored), ("upgraded", tables)]:
        with archive.only_read():
            restored = Warehouse(lab, f"restored-{target}", 10).describe(3).start_agents(1, 2, 3)
            words = ["backup", "restore", *archive.options(), "--to", target, restored.file, "-a"]
            restored.run(*words, program="warehouse")
            restored.healthy().require_refused("notes", SAMPLE)
            restored.compare_tables(wanted)
            restored.kill()

    count = sum(map(len, stored.values()))
    return f"{count} rows; repeated keys are refused; restored before and after the upgrade"


KINDS = [Kind("warehouse", 28, store, check)]

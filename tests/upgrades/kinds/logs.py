"""A standalone log, and the mirrored log of `examples/mirror`."""

import hashlib

from expectations import expect, same, value
from group import Keeper
from kind import Kind
from lab import Process

RECORD_SIZES = [0, 20, 5000, 70_000]


def open_log(lab, name):
    return Keeper(lab, name, "log", lab.data / name)


def digest(body):
    return hashlib.sha256(body.encode()).hexdigest()[:16]


def digests(log):
    return {str(lsn): digest(body) for lsn, body in log.ask("records")}


def fill_log(log):
    written = []
    starts = []
    for number in range(120):
        sizes = [RECORD_SIZES[(number + n) % 4] for n in range(1 + number % 3)]
        batch = [value(f"{number}.{size}", size) for size in sizes]
        starts.append(log.ask("append", batch))
        written += batch

    expect(log.ask("recycle", starts[60]) > 0, "no segment was recycled")
    bodies = [body for _, body in log.ask("records")]
    same("the records", bodies, written[-len(bodies) :])
    return digests(log)


def store_logs(lab):
    closed = open_log(lab, "closed")
    expected = {"closed": fill_log(closed), "killed": fill_log(open_log(lab, "killed"))}
    closed.stop()
    return expected


def check_logs(lab, expected):
    lab.run("outrigger", "wal", "verify", lab.data / "closed")

    for name, records in expected.items():
        log = open_log(lab, name)
        same(name, digests(log), records)

        for finish in [Keeper.kill, Keeper.stop]:
            records[str(log.ask("append", ["one more"]))] = digest("one more")
            finish(log)
            log = open_log(lab, name)
            same(f"{name}, after a restart", digests(log), records)

        log.stop()
        lab.run("outrigger", "wal", "verify", lab.data / name)
    return f"{len(records)} records each in a closed and in a killed log"


class Pair:
    """Replicas 1 and 2 with their authority. Their state is the number of records."""

    def __init__(self, lab, count=0):
        self.lab = lab
        self.count = count
        self.replicas = {}
        self.authority = f"{lab.host(9)}:17001"

        words = ["mirror", "authority", lab.data / "authority", self.authority]
        process = Process(lab, "authority", *words)
        lab.until("the authority listens", lambda: "listening" in process.log.read_text())

    def address(self, n):
        return f"{self.lab.host(n)}:17001"

    def clients(self, n):
        return f"{self.lab.host(n)}:17002"

    def start(self, n):
        directory = self.lab.data / str(n)
        words = ["mirror", "replica", directory, self.address(n), self.clients(n), self.authority]
        self.replicas[n] = Process(self.lab, f"replica-{n}", *words)
        self.lab.used_dirs.add(directory)

    def wait_for(self, n, role):
        wanted = f"{role}; {self.count} records"

        def require_status():
            status = self.lab.run("mirror", "status", self.clients(n))
            expect(status.startswith(wanted), status.strip())

        self.lab.retry(f"replica {n} reports `{wanted}`", require_status)

    def compare(self, primary, mirror):
        self.wait_for(primary, "primary")
        self.wait_for(mirror, "mirror in sync")

    def append(self, n, count):
        self.wait_for(n, "primary")
        self.lab.run("mirror", "append", self.clients(n), count)
        self.count += count

    def fail_over(self, old, new):
        self.replicas[old].kill()
        promote = ["mirror", "promote", self.address(new), self.authority]
        self.lab.retry("the mirror is promoted", lambda: self.lab.run(*promote))
        self.append(new, 100)

        self.start(old)
        self.compare(new, old)


def store_pair(lab):
    """The mirror comes so late that it needs a base backup, and is then promoted."""
    pair = Pair(lab)
    pair.start(1)
    pair.append(1, 5000)
    pair.start(2)
    pair.compare(1, 2)
    pair.fail_over(1, 2)
    return pair.count


def check_pair(lab, count):
    pair = Pair(lab, count)
    pair.start(1)
    pair.start(2)
    pair.compare(2, 1)

    pair.append(2, 10)
    pair.compare(2, 1)
    pair.fail_over(2, 1)

    for n in (1, 2):
        pair.replicas[n].stop()
    for n in (1, 2):
        pair.start(n)
    pair.compare(1, 2)
    return f"{count} records on both replicas"


KINDS = [
    Kind("pair", 2, store_pair, check_pair),
    Kind("logs", 1, store_logs, check_logs),
]

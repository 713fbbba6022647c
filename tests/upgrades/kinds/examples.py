"""The examples that users copy, with the default settings of a node."""

import json

from expectations import Fault, same, unique_rows, value
from group import find_primary
from kind import Kind
from lab import Process

NODES = (1, 2, 3)
CLIENT_PORT = 17002


class Servers:
    """Three nodes of an example that answers each line with a line."""

    def __init__(self, lab, program):
        self.lab = lab
        self.program = program
        self.nodes = {}
        self.peers = [f"{lab.host(n)}:17001" for n in NODES]

    def start(self, *numbers, options=()):
        for n in numbers:
            directory = self.lab.data / str(n)
            words = ["--dir", directory, "--address", self.peers[n - 1]]
            words += ["--clients", f"{self.lab.host(n)}:{CLIENT_PORT}"]
            words += ["--peers", ",".join(self.peers), *options]
            self.nodes[n] = Process(self.lab, f"{self.program}-{n}", self.program, *words)
            self.lab.used_dirs.add(directory)
        return self

    def create(self):
        return self.start(1, 2).start(3, options=["--init"])

    def ask(self, n, line):
        return self.lab.ask_line(self.lab.host(n), CLIENT_PORT, line)

    def primary(self):
        return find_primary(self.lab, self.peers)

    def outgrow_the_log(self, pad):
        """Calls `pad` with large texts until each node has a snapshot, after 64 MiB or more."""
        for _ in range(400):
            if all((self.lab.data / f"{n}/store/snapshot").exists() for n in NODES):
                return
            pad("x" * 500_000)
        raise Fault("some node takes no snapshot")

    def leave(self):
        """Stops a mirror, and leaves the other nodes to be killed."""
        self.nodes.pop(1 + self.primary() % 3).stop()

    def exercise(self, write, compare):
        """Compares what was stored, and then again after writes, a failover and a restart."""
        self.start(*NODES).primary()
        compare()
        write("upgraded")

        primary = self.primary()
        self.nodes.pop(primary).kill()
        write("failed-over")
        self.start(primary).primary()
        compare()

        for n in NODES:
            self.nodes.pop(n).stop()
        self.start(*NODES).primary()
        compare()


class Sqlite(Servers):
    def __init__(self, lab, rows):
        super().__init__(lab, "sqlite")
        self.rows = dict(rows)

    def run(self, statement, nodes):
        """Runs a statement, which must be safe to repeat, on the first node that accepts it."""

        def attempt():
            for n in nodes:
                answer = json.loads(self.ask(n, statement))
                if "unavailable" not in answer and "error" not in answer:
                    return answer
            raise Fault(str(answer))

        return self.lab.retry("SQLite runs a statement", attempt)

    def write(self, *keys, size=100):
        rows = {key: value(key, size) for key in keys}
        values = ",".join(f"('{key}', '{text}')" for key, text in rows.items())
        self.run(f"REPLACE INTO notes VALUES {values}", self.nodes)
        self.rows |= rows

    def compare(self):
        for n in self.nodes:
            same(f"node {n}", unique_rows(self.run("SELECT * FROM notes", [n])["rows"]), self.rows)
            same(
                f"node {n}", self.run("SELECT * FROM pragma_integrity_check", [n])["rows"], [["ok"]]
            )


def store_sqlite(lab):
    sqlite = Sqlite(lab, {}).create()
    sqlite.run("CREATE TABLE IF NOT EXISTS notes (id TEXT PRIMARY KEY, text)", NODES)
    for start in range(0, 1000, 100):
        sqlite.write(*map(str, range(start, start + 100)))

    # A transaction with more than a MiB of pages is logged in parts.
    sqlite.run("REPLACE INTO notes VALUES ('large', printf('%.*c', 1500000, 'x'))", NODES)
    sqlite.rows["large"] = "x" * 1_500_000

    sqlite.compare()
    sqlite.leave()
    return sqlite.rows


def check_sqlite(lab, rows):
    sqlite = Sqlite(lab, rows)
    sqlite.exercise(sqlite.write, sqlite.compare)
    return f"{len(rows)} rows on 3 nodes"


def command(servers, request, probe):
    """Sends a command that is not safe to repeat, once a harmless one has committed."""
    n = min(servers.nodes)
    servers.lab.retry("the group commits", lambda: servers.ask(n, json.dumps(probe)))
    return servers.ask(n, json.dumps(request))


class Accounts(Servers):
    def __init__(self, lab, balances):
        super().__init__(lab, "accounts")
        self.balances = dict(balances)

    def deposit(self, name, amount=7):
        self.balances[name] = self.balances.get(name, 0) + amount
        reply = command(self, {"Deposit": {"to": name, "amount": amount}}, "Total")
        same(f"the balance of {name}", reply, f"Ok({self.balances[name]})")

    def transfer(self, source, to, amount):
        self.balances[source] -= amount
        self.balances[to] += amount
        reply = command(self, {"Transfer": {"from": source, "to": to, "amount": amount}}, "Total")
        same(f"the balance of {to}", reply, f"Ok({self.balances[to]})")

    def compare(self):
        # Only a command shows a balance.
        for name in self.balances:
            self.deposit(name, 0)
        same("the total", command(self, "Total", "Total"), f"Ok({sum(self.balances.values())})")


def store_accounts(lab):
    accounts = Accounts(lab, {}).create()
    for number in range(20):
        accounts.deposit(f"account{number}", 100 + number)

    def pad(text):
        transfer = {"Transfer": {"from": text, "to": "nobody", "amount": 1}}
        same("a transfer", command(accounts, transfer, "Total"), 'Err("no such account")')

    accounts.outgrow_the_log(pad)
    accounts.transfer("account3", "account4", 30)

    # This balance does not fit into 64 bits.
    for _ in range(2):
        accounts.deposit("large", 2**64 - 1)

    accounts.leave()
    return accounts.balances


def check_accounts(lab, balances):
    accounts = Accounts(lab, balances)
    accounts.exercise(accounts.deposit, accounts.compare)
    return f"{len(balances)} balances"


class Queue(Servers):
    # The longest lease, of 49 days.
    LEASE_MS = 2**32 - 1

    def __init__(self, lab, ready=(), leases=()):
        super().__init__(lab, "queue")
        self.ready = list(ready)
        self.leases = list(leases)

    def send(self, request):
        return json.loads(command(self, request, {"Done": 0}))

    def push(self, job):
        self.send({"Push": job})
        self.ready.append(job)

    def take(self):
        return self.send({"Take": {"lease_ms": self.LEASE_MS, "wait_ms": 0}})

    def finish(self):
        """Takes the first job, reports it as done, and returns it."""
        if taken := self.take():
            same("the job of a lease", self.send({"Done": taken[0]}), taken)
        return taken and taken[1]

    def compare(self):
        """Empties the queue, which alone shows its jobs, and pushes them again."""
        # Today's date decides whether a lease has ended. If so, its job has joined the queue.
        ended = []
        for lease, job in self.leases:
            reply = self.send({"Done": lease})
            if reply is None:
                ended.append(job)
            else:
                same("the job of a lease", reply, [lease, job])
        self.leases.clear()

        found = list(iter(self.finish, None))
        same("the jobs", found, self.ready + ended)

        self.ready.clear()
        for job in found:
            self.push(job)


def store_queue(lab):
    """A snapshot has jobs and a lease, and the log after it has more of both."""
    queue = Queue(lab).create()

    queue.push("leased before the snapshot")
    leases = [queue.take()]
    queue.push("first")
    queue.push("second")

    def pad(text):
        queue.send({"Push": text})
        # The padding must pass the other jobs, which stay in the queue for the snapshot.
        for _ in range(2):
            queue.send({"Push": queue.finish()})
        same("the padding", queue.finish(), text)

    queue.outgrow_the_log(pad)
    for number in range(10):
        queue.push(f"job{number}")
    leases.append(queue.take())

    queue.leave()
    return {"ready": queue.ready[2:], "leases": leases}


def check_queue(lab, expected):
    queue = Queue(lab, **expected)
    queue.exercise(queue.push, queue.compare)
    return f"{len(expected['ready'])} jobs in their order, and 2 leases"


KINDS = [
    Kind("sqlite", 12, store_sqlite, check_sqlite),
    Kind("accounts", 13, store_accounts, check_accounts),
    Kind("queue", 14, store_queue, check_queue),
]

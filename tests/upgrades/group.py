"""Groups whose nodes run the program in `keeper/`."""

import contextlib
import json
import select
import subprocess

from expectations import Fatal, Fault, expect, same, value
from lab import PATIENCE, Process

PORT = 17001
REPEATED_WRITES = 12
NAME_REUSED = "used for another command"

SETTINGS = {
    # A busy machine must cause no failover.
    "takeover": "5s",
    "write_timeout": "20s",
    "disk_probe_timeout": "60s",
    # The log is short, so that the snapshots are needed.
    "segment_bytes": 4 << 20,
    "retain_bytes": 1 << 20,
    "checkpoint_bytes": 1 << 20,
    "slot_min_free_bytes": 1 << 20,
}


def find_primary(lab, peers):
    """Waits until the nodes of any program are ready, and returns the primary's number, from 1."""
    command = ["outrigger", "group", "--peers", ",".join(peers), "state", "--json"]

    def primaries():
        nodes = json.loads(lab.run(*command))["nodes"]
        is_ready = len(nodes) == len(peers) and all(node["ready"] for node in nodes)
        return is_ready and [node["address"] for node in nodes if node["role"] == "primary"]

    return 1 + peers.index(lab.until("the group is ready", primaries)[0])


class Keeper(Process):
    def __init__(self, lab, name, kind, config, program="keeper", env=None):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        super().__init__(lab, name, program, kind, config, env=env, **pipes)

    def ask(self, verb, argument=None):
        with contextlib.suppress(BrokenPipeError):
            print(json.dumps([verb, argument]), file=self.popen.stdin, flush=True)
        if not select.select([self.popen.stdout], [], [], PATIENCE)[0]:
            raise Fatal(f"{self.name} does not answer `{verb}`")

        line = self.popen.stdout.readline()
        if not line:
            self.wait()
            raise Fatal(self.describe_exit())

        answer = json.loads(line)
        expect("ok" in answer, f"{self.name}, {verb}: {answer.get('error')}")
        return answer["ok"]

    def stop(self):
        self.popen.stdin.close()
        self.wait()
        expect(self.popen.returncode == 0, self.describe_exit())


class Group:
    """Some nodes, and the rows that they must have. Node N has the directory `name`/N."""

    def __init__(self, lab, kind="memory", name="group", peers=(1, 2, 3), **settings):
        self.lab = lab
        self.kind = kind
        self.name = name
        self.dir = lab.data / name
        self.settings = SETTINGS | {"peers": [self.address(n) for n in peers]} | settings
        self.nodes = {}
        self.witnesses = set()
        self.rows = {}
        # The client session and sequence number of each write, with its reply.
        self.replies = []
        # The commands of the latest writes, the last one last. Earlier corpora lack them.
        self.commands = []
        self.token = None

    def contents(self):
        """Returns what `adopt` needs to check this group in a later run."""
        writes = {"replies": list(self.replies), "commands": list(self.commands)}
        return {"rows": dict(self.rows), "token": self.token} | writes

    def adopt(self, contents):
        self.rows = dict(contents["rows"])
        self.replies = list(contents["replies"])
        self.commands = list(contents.get("commands", []))
        self.token = contents["token"]
        return self

    def address(self, n):
        return f"{self.lab.host(n)}:{PORT}"

    def start(self, *numbers, program="keeper", env=None, **settings):
        for n in numbers:
            data_dir = self.dir / str(n)
            own = {"data_dir": str(data_dir), "address": self.address(n)}
            config = json.dumps(self.settings | own | settings)
            self.nodes[n] = Keeper(self.lab, f"{self.name}-{n}", self.kind, config, program, env)
            self.lab.used_dirs.add(data_dir)
        return self

    def replicas(self):
        return [node for n, node in self.nodes.items() if n not in self.witnesses]

    def init(self):
        self.lab.retry("the group is bootstrapped", lambda: self.replicas()[0].ask("init"))
        return self.ready()

    def ready(self):
        def require_ready():
            for node in self.replicas():
                status = node.ask("status")
                expect(status["ready"], f"{node.name}: {status['why']}")

        self.lab.retry("all nodes are ready", require_ready)
        return self

    def role(self, n):
        return self.nodes[n].ask("status")["role"]

    def primary(self):
        def primaries():
            return [n for n in self.nodes if self.role(n) == "Primary"]

        return self.lab.until("there is a primary", primaries)[0]

    def administer(self, *words):
        peers = ",".join(map(self.address, self.nodes))
        command = ["outrigger", "group", "--peers", peers, "--timeout", PATIENCE, *words]
        self.lab.retry(f"`group {words[0]}` succeeds", lambda: self.lab.run(*command))

    def send(self, command):
        """Writes through each replica and in three client sessions in turn. Returns the reply."""
        count = len(self.replies)
        name = [1 + count % 3, count + 1]
        node = self.replicas()[count % len(self.replicas())]
        request = [command, name]
        reply, self.token = self.lab.retry("a write commits", lambda: node.ask("write", request))

        self.replies.append([name, reply])
        self.commands = [*self.commands, command][-REPEATED_WRITES:]
        return reply

    def write(self, key, new):
        """Sets a row, or deletes it."""
        reply = self.send([key, new])
        if new is None:
            del self.rows[key]
        else:
            self.rows[key] = new
        same("the reply to a write", reply, len(self.rows))

    def fill(self, prefix, count):
        for number in range(count):
            key = f"{prefix}{number}"
            self.write(key, value(key, 3000 if number % 50 == 7 else 40))
        self.write(f"{prefix}0", None)
        self.write(f"{prefix}1", "changed")

    def outgrow_the_log(self):
        for _ in range(25):
            self.write("padding", value("padding", 500_000))
        self.write("padding", None)

    def mark(self, name):
        """Creates a restore point, which is in the archive when this returns."""
        self.lab.retry(
            f"`{name}` is archived", lambda: self.nodes[self.primary()].ask("mark", name)
        )

    def read(self, node, token=None):
        return self.lab.retry(f"{node.name} answers a read", lambda: node.ask("rows", token))

    def compare(self):
        for node in self.ready().replicas():
            same(node.name, self.read(node), self.rows)

    def compare_sessions(self):
        """Repeats the latest writes, also with other contents. Neither may have an effect."""
        node = self.replicas()[0]
        latest = self.replies[-REPEATED_WRITES:]

        for (name, reply), command in zip(reversed(latest), reversed(self.commands), strict=False):
            found, _ = self.lab.retry(
                "a retry is answered", lambda it=(command, name): node.ask("write", it)
            )
            same("the reply to a retry", found, reply)

        def reuse(name):
            try:
                return node.ask("write", [["repeated", "x"], name])[0]
            except Fault as fault:
                if NAME_REUSED in str(fault):
                    return NAME_REUSED
                raise

        # A node refuses the other contents only if its own program has applied the first write.
        for name, reply in latest:
            found = self.lab.retry("a reused name is answered", lambda it=name: reuse(it))
            expect(found in (reply, NAME_REUSED), f"a reused name gets {found} instead of {reply}")
        same("after repeated writes", self.read(node), self.rows)

    def fail_over(self):
        """Kills the primary, writes without it, and starts it again."""
        primary = self.ready().primary()
        self.nodes.pop(primary).kill()
        self.fill("failed-over", 5)
        self.start(primary).compare()

    def restart(self):
        numbers = sorted(self.nodes)
        self.stop()
        self.start(*numbers).compare()

    def exercise(self):
        """Compares what was stored, and then again after writes, a failover and a restart."""
        self.compare()
        same("a read with a token", self.read(self.replicas()[0], self.token), self.rows)
        self.compare_sessions()

        self.fill("upgraded", 5)
        if len(self.nodes) > 2:
            self.fail_over()
        self.restart()

    def stop(self):
        # The primary goes last, so that it has nobody to switch over to.
        for n in sorted(self.nodes, key=lambda n: self.role(n) == "Primary"):
            self.nodes.pop(n).stop()

    def kill(self):
        self.lab.kill_all()
        self.nodes.clear()

"""A cluster under TLS, and its administrator, who knows only the commands of the runbook."""

import json
import os
import re
from pathlib import Path

from harness import REPOSITORY, add_switch, eventually, execute, run, section
from machines import Machine

BOOK = REPOSITORY / "docs/operating"


def shape(line):
    """Returns the verb and the options of a command, without their values."""
    words = line.split(" #")[0].split()
    return words[0], frozenset(word for word in words if re.match(r"--?[a-zA-Z]", word))


class Cluster:
    def __init__(self, program, random):
        self.program = program
        self.random = random

        pages = ("daily-work.md", "runbook.md")
        runbook = "".join((BOOK / page).read_text() for page in pages)
        runbook += section(BOOK / "installation.md", "## The first hour")
        self.known = {shape(line) for line in re.findall(r"^outrigger (.*)", runbook, re.M)}
        run("""mkdir -p bin /run/netns; mount -t tmpfs none /run/netns
            touch hosts; mount --bind hosts /etc/hosts; mount --bind /dev/null /etc/resolv.conf""")
        add_switch("10.77.255.1/16")

        self.install()
        self.machines = [Machine(number) for number in range(1, 5)]
        self.publish()
        run("bin/outrigger cert tls --cluster cluster.toml --operator ann")
        os.environ["OUTRIGGER_TLS"] = "tls/operator-ann"
        os.environ["XDG_CONFIG_HOME"] = os.getcwd()
        for machine in self.machines:
            machine.boot()
        self.type("init cluster.toml -a")

    def install(self):
        run(f"cp {self.program} bin/new; mv bin/new bin/outrigger")

    def publish(self, field="name"):
        """Writes the names of all machines, and a cluster file with this field as addresses."""
        Path("hosts").write_text("".join(f"{it.address} {it.name}\n" for it in self.machines))
        first, second, home = *self.machines[:2], Path.cwd()
        os.environ["OUTRIGGER_COORDINATOR"] = f"{first.address}:7000,{second.address}:7000"
        hosts = (f'[[host]]\nname = "{it.name}"\naddresses = ["{getattr(it, field)}"]\n'
                 f'agent = "{getattr(it, field)}:7070"\n' for it in self.machines)
        Path("cluster.toml").write_text(f"""name = "year"
            segments_per_host = 1
            segment_bytes = 1048576
            retain_bytes = 8388608
            coordinator = {{ host = "{first.name}", data_dir = "{first.disk}/coordinator" }}
            standby = {{ host = "{second.name}", data_dir = "{second.disk}/standby" }}
            data_dirs = ["{home}/{{host}}/primary"]
            mirror_data_dirs = ["{home}/{{host}}/mirror"]\n""" + "".join(hosts))

    def type(self, line, may_fail=False):
        verb, options = shape(line)
        is_known = any(verb == known and options <= named for known, named in self.known)
        assert is_known, f"the runbook does not name `outrigger {line}`"
        return execute(["bin/outrigger", *line.split()], None if may_fail else 0)

    def replicas(self, content):
        contents = json.loads(self.type("state --json", may_fail=True).stdout)["contents"]
        return next(it["copies"] for it in contents if it["content"] == content)

    def catalog_machine(self, role):
        host = next(it["host"] for it in self.replicas(-1) if it["role"] == role)
        return next(it for it in self.machines if it.name == host)

    def any_machine(self):
        return self.random.choice(self.machines)

    def recover(self):
        """Ends a day. A replica may still leave after the first `recover`, so this repeats it."""
        def is_healthy():
            lines = "recover -a", "recover -r -a", "state -e"
            return all(self.type(line, may_fail=True).returncode == 0 for line in lines)
        eventually("the cluster is healthy again", is_healthy)

"""Types "The first hour" and the first steps of a backup, from docs/operating/, as they are printed.

The desk and each host have their own root directory and network. An unprivileged user with an
empty environment types every line. `sudo`, `apt`, `systemctl` and `scp` are stand-ins that use the
files of deploy/; tests/package/ covers the real package.

crates/server/tests/first_hour.rs runs this in an empty directory, as root of new namespaces.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
from harness import (REPOSITORY, Process, add_host, add_switch, blocks, browser, eventually, on_host,
                     run, section)

NAMES = ["desk", "sdw1", "sdw2", "sdw3"]
USERS = {"root": 0, "ann": 1000, "outrigger": 7070}
# The only addition to the printed file: a busy machine causes no failover, and logs are small.
PATIENT = """fts_probe_timeout = "30s"\nreplica_grace = "30s"\ncoordinator_takeover = "30s"
first_heartbeat = "30s"\ndisk_probe_timeout = "30s"\nsegment_bytes = 1048576\n"""
SCP = """#!/bin/bash
host=${!#}; cp "${@:1:$#-1}" "/homes/${host%:}/"
"""


class Machine:
    def __init__(self, name):
        self.name = name
        self.agent = None

        add_host(name)
        run(f"""n={name}
            ip -n $n addr add 10.77.0.{NAMES.index(name) + 1}/24 dev eth0
            install -d -o 1000 -g 1000 homes/$n
            mkdir -p $n/{{etc,home/ann,homes,var/lib}}; mkdir -m 1777 $n/tmp
            for dir in usr bin sbin lib lib64 dev proc sys; do
              if [ -d /$dir ]; then mkdir $n/$dir; mount --rbind /$dir $n/$dir; fi
            done
            mount --rbind bin $n/usr/local/bin
            mount --bind homes $n/homes; mount --bind homes/$n $n/home/ann
            if [ $n != desk ]; then mkdir $n/backups; mount --bind backups $n/backups; fi""")
        for file, lines in {
            "passwd": (f"{entry}:x:{uid}:{uid}::/home/{entry}:/bin/sh" for entry, uid in USERS.items()),
            "group": (f"{entry}:x:{uid}:" for entry, uid in USERS.items()),
            "hosts": (f"10.77.0.{at + 1} {entry}" for at, entry in enumerate(NAMES)),
            "nsswitch.conf": ["hosts: files"],
        }.items():
            Path(name, "etc", file).write_text("\n".join(lines) + "\n")

    def command(self, user, line):
        enter = (f"chroot --userspec={user}:{user} --groups= {self.name} "
                 "/usr/bin/env -i -C /home/ann /bin/sh -ec")
        return on_host(self.name, [*enter.split(), line])

    def run(self, user, line):
        return run(self.command(user, line), stdin=subprocess.DEVNULL, stderr=None)

    def start_agent(self):
        unit = (REPOSITORY / "deploy/outrigger-agent.service").read_text()
        user = re.search("User=(.*)", unit)[1]
        line = re.search("ExecStart=/usr/bin/(.*)", unit)[1]
        self.agent = Process.listening(self.command(user, f"exec {line}"))

    def type(self, line):
        print(f"{self.name}$ {line}", flush=True)
        if line == "sudo apt install ./outrigger_*.deb":
            run(f"install -Dm 644 -t {self.name}/etc/outrigger '{REPOSITORY}/deploy/agent.toml'")
            script = (REPOSITORY / "deploy/debian/postinst").read_text()
            return self.run("root", f"ls outrigger_*.deb; set configure\n{script}")
        if line == "sudo systemctl enable --now outrigger-agent":
            return self.start_agent()
        if line == "sudo systemctl reload outrigger-agent":
            self.agent.stop(signal.SIGHUP)
            return self.start_agent()
        if line.startswith("sudo "):
            assert not re.search("[<>|;&]", re.sub("'.*'", "", line)), "sudo covers one command"
            return self.run("root", line.removeprefix("sudo "))
        if line == "outrigger state":
            # Nobody types so fast that the first heartbeats are still under way.
            return eventually("the cluster is healthy", lambda: self.run("ann", line),
                              tolerate=AssertionError)
        return self.run("ann", line)


def follow(text, desk, hosts):
    """Types the commands of a text, and returns the last output of each."""
    outputs = {}
    for block in blocks(text, "sh"):
        machines = [desk]
        for line in block.splitlines():
            if line.startswith("#"):
                machines = {"# at your desk": [desk], "# on each host": hosts}[line]
            else:
                outputs[line] = [machine.type(line) for machine in machines][-1]
    return outputs


def main():
    os.umask(0o022)
    add_switch("10.77.0.254/24")
    run(f"""mount -t tmpfs none /run
        install -d -o 7070 -g 7070 backups; install -D '{sys.argv[1]}' bin/outrigger""")
    Path("bin/scp").write_text(SCP)
    Path("bin/scp").chmod(0o755)
    desk, *hosts = map(Machine, NAMES)
    tutorial = section("docs/operating/installation.md", "## The first hour")
    Path("homes/desk/cluster.toml").write_text(PATIENT + "".join(blocks(tutorial, "toml")))
    Path("homes/desk/outrigger_0_all.deb").touch()

    outputs = follow(tutorial, desk, hosts)
    assert outputs["outrigger kv get hello"] == "world\n"
    settings = desk.type("outrigger config")
    assert re.search("auto_rejoin +immediate.*coordinator_failover +automatic", settings, re.S)
    host, port = re.search(r"<http://(\w+):(\d+)/>", tutorial).groups()
    status_page = f"http://10.77.0.{NAMES.index(host) + 1}:{port}/"
    eventually("the status page answers", lambda: browser().open(status_page, timeout=30),
               tolerate=OSError)

    for title in ["Start the archive", "Encrypt it"]:
        assert follow(section("docs/operating/backup.md", f"### {title}"), desk, hosts)
    assert hosts[0].run("outrigger", "ls /backups") == "prod\nsecret\n"


if __name__ == "__main__":
    main()

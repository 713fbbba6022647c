"""Types the commands of docs/operating/postgresql.md as they are printed, on the machines of first_hour.py.

The servers are Debian's clusters, and `apt` unpacks the real package of `outrigger-pg`. The user is
root, so `sudo` only changes to other users.
"""

import os
import re
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
import first_hour
from first_hour import Machine
from harness import REPOSITORY, Process, add_switch, blocks, is_isolated, isolated_command
from lab import BIN, run_as_self

VERSION = max(it.parents[1].name for it in Path("/usr/lib/postgresql").glob("*/bin/initdb"))
STAND_INS = dict(
    scp=first_hour.SCP,
    hostname="#!/bin/sh\ncat /etc/hostname",
    sudo="""#!/bin/sh
        [ "$1" = -u ] || exec "$@"
        user=$2; shift 2
        exec setpriv --reuid $user --regid $user --clear-groups env USER=$user HOME=/tmp "$@" """,
    # The only additions to the packaged file: a busy or full machine causes no finding.
    apt="""#!/bin/sh -e
        shift; ls "$@"; [ -n "$2" ] || exit 0
        dpkg-deb -x "$2" /package; cp -r /package/etc /
        printf 'takeover="3s"\\ndisk_probe_timeout="60s"' >>/etc/outrigger-pg/node.toml
        sed -i '/^max_log_bytes/s/=.*/= 268_435_456/' /etc/outrigger-pg/node.toml""",
    systemctl="""#!/bin/sh -e
        key() { sed -n "s/^$1=//p" /package/lib/systemd/system/$unit.service; }; unit=$3
        install -d -o $(key User) /var/lib/$(key StateDirectory)
        sudo -u $(key User) /package$(key ExecStart) >/tmp/node.log 2>&1 &
        timeout 60 bash -c 'until (: </dev/tcp/127.0.0.1/7402) 2>/dev/null; do sleep 0.1; done'""")
CLUSTER = f"""install -d -o postgres /var/lib/postgresql /var/run/postgresql /var/log/postgresql
    pg_createcluster {VERSION} main -o 'listen_addresses=*' -o ssl=off -o dynamic_shared_memory_type=mmap -- -Nk
    echo 'host all,replication postgres samenet trust' >>/etc/postgresql/{VERSION}/main/pg_hba.conf"""


def follow_the_guide():
    os.umask(0o022)
    first_hour.NAMES[:] = ["desk", "db1", "db2", "db3", "db4"]
    first_hour.USERS["postgres"] = 5432
    add_switch("10.77.0.254/24")
    run_as_self(f"""mount -t tmpfs none /run
        mkdir backups; install -D -t bin '{BIN}/outrigger' '{BIN}/outrigger-pg'""")
    for name, text in STAND_INS.items():
        Path("bin", name).write_text(text)
        Path("bin", name).chmod(0o755)
    hosts = {name: Machine(name) for name in first_hour.NAMES}
    run_as_self(f"""bash '{REPOSITORY}/deploy/debian/build.sh' bin/outrigger-pg homes/desk
        touch homes/desk/outrigger_0_all.deb; for it in db?; do echo $it >$it/etc/hostname; done""")

    def run(host, line):
        print(f"{host}$ {line}", flush=True)
        return hosts[host].run("root", f"export PATH; {line}")

    def sql(host, text):
        return run(host, f"sudo -u postgres psql -Atc '{text}'").strip()

    data, start = f"/var/lib/postgresql/{VERSION}/main", f"pg_ctlcluster {VERSION} main start"
    run("db1", f"{CLUSTER}\n{start}")
    run("db2", f"{CLUSTER}\nrm -r {data}; sudo -u postgres pg_basebackup -h db1 -NR -c fast -D {data}; {start}")
    for line in "".join(blocks((REPOSITORY / "docs/operating/postgresql.md").read_text(), "sh")).splitlines():
        if line.startswith("#"):
            names = re.findall(r"desk|db\d", line)
            continue
        if "take-over --promote" in line:
            sql("db2", "alter system reset primary_conninfo")
            run("db2", start.replace("start", "restart"))
            sql("db1", "create table t as select generate_series(1, 1000)")
        for name in names:
            output = run(name, re.sub(r"\b15\b", VERSION, line))
    assert output.startswith("protected") and "db4" in output and "db3" not in output, output
    sql("db2", "insert into t values (0)")
    assert sql("db2", "select count(*) from t") == "1001"


if is_isolated():
    follow_the_guide()
else:
    with tempfile.TemporaryDirectory() as home:
        if Process(isolated_command(), cwd=home).wait() != 0:
            logs = "tail -n 8 db?/tmp/node.log db?/var/log/postgresql/*"
            sys.exit(run_as_self(logs, code=None, cwd=home))

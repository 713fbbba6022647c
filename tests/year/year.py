"""A year in operation: a cluster of real processes under load, with one event each day.

    python3 tests/year/year.py target/release/outrigger [--days 365] [--seed N] [--only EVENT]

Without --only, two hosts are added on the last day, so that rows of the whole year move.
It fails if an acknowledged row is lost, or if the runbook's commands do not restore the cluster.
It needs root, ip, nft and loop devices, and runs in namespaces of its own.
"""

import argparse
import json
import os
import random
import signal
import sys
import tempfile
import time
import zlib
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1]))
from cluster import Cluster
from days import DAYS, two_hosts_are_added
from harness import Process, eventually, is_isolated, isolated_command, run


def run_day(cluster, number, event):
    """Returns the checksum of each row that was acknowledged."""
    rows = "".join(f"{number}/{row},{cluster.random.random()}\n" for row in range(20_000))
    Path("rows.csv").write_text("id,value\n" + rows)
    acks = Path(f"acks-{number}")
    line = f"bin/outrigger kv load rows.csv --key id --rate 200 --timeout 5 --ack-log {acks}"
    load = Process(line.split(), os.devnull)
    eventually("every content takes writes", lambda: acks.exists() and all(
        f'"content":{content},' in acks.read_text() for content in range(4)))
    event(cluster)
    cluster.recover()
    load.stop(signal.SIGINT)
    return {it["key"]: it["value_crc32"] for it in map(json.loads, acks.read_text().splitlines())}


def check(acknowledged):
    rows = run("bin/outrigger kv scan --limit 100000000 --timeout 60").splitlines()
    stored = {key: zlib.crc32(value.encode()) for key, value in (it.split("\t") for it in rows)}
    lost = [key for key, checksum in acknowledged.items() if stored.get(key) != checksum]
    assert not lost, f"{len(lost)} acknowledged rows are lost, such as {lost[:5]}"
    run("bin/outrigger compare")


def run_year(cluster, days, events):
    acknowledged, deck = {}, []
    for number in range(1, days + 1):
        deck = deck or cluster.random.sample(events, len(events))
        is_last = number == days and events == DAYS
        event = two_hosts_are_added if is_last else deck.pop()
        began = time.monotonic()
        print(f"day {number}: {event.__name__}", end="", flush=True)
        acknowledged |= run_day(cluster, number, event)
        print(f", {time.monotonic() - began:.1f} s", flush=True)
        if not deck or number == days:
            check(acknowledged)
    print(f"{days} days, {len(acknowledged)} rows acknowledged, 0 lost")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("program", type=os.path.abspath)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 20))
    parser.add_argument("--only", action="append", choices=[it.__name__ for it in DAYS])
    options = parser.parse_args()
    if not is_isolated():
        os.execvp("unshare", isolated_command())

    home = tempfile.mkdtemp(prefix="outrigger-year-")
    os.chdir(home)
    print(f"seed {options.seed}; after a failure, the logs stay in {home}", flush=True)
    events = [it for it in DAYS if not options.only or it.__name__ in options.only]
    try:
        cluster = Cluster(options.program, random.Random(options.seed))
        run_year(cluster, options.days, events)
    except Exception:
        os.system("echo; bin/outrigger state -e; cp sdw*/agent/instances/*.log .; rm -r bin")
        raise
    for machine in cluster.machines:
        machine.power_off()
        machine.discard()
    run(f"rm -r {home}")


main()

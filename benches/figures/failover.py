"""The timeline of a failover, beside etcd.

One client serves both systems. It starts writes at a fixed rate, whether or not earlier ones were
answered. A client that waited for each answer would mostly measure its own timeout, because etcd
drops a write that it has forwarded to a lost leader.
"""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from statistics import median
from time import monotonic

from machine import Failure, build, output
from presentation import OURS, THEIRS, number, table

FAULTS = {"killed": signal.SIGKILL, "silent": signal.SIGSTOP}
HOSTS = [f"127.{80 + node}.{os.getpid() >> 8 & 255}.{os.getpid() & 255}" for node in range(3)]
CLIENT_PORT = 7441
PEER_PORT = 7442

# All in seconds.
WRITE_INTERVAL = 0.01
WRITE_TIMEOUT = 0.5
SHOWN_BEFORE = 0.4
SHOWN_AFTER = 2
SHORTEST_SHOWN_GAP = 0.025
PATIENCE = 60


class Outrigger:
    name = "Outrigger"

    def __init__(self, program):
        self.program = program

    def command(self, host, directory):
        return [self.program, "--serve", host, "--hosts", ",".join(HOSTS), "--dir", directory]

    async def ask(self, reader, writer, request):
        writer.write(f"{request}\n".encode())
        return json.loads(await reader.readuntil())


class Etcd:
    def __init__(self, name, election_ms):
        self.name = name
        self.election_ms = election_ms

    def command(self, host, directory):
        peer = f"http://{host}:{PEER_PORT}"
        client = f"http://{host}:{CLIENT_PORT}"
        return [
            "etcd", f"--name={host}", f"--data-dir={directory}", "--pre-vote=true",
            "--logger=zap", "--log-level=error", f"--election-timeout={self.election_ms}",
            f"--heartbeat-interval={self.election_ms // 10}",
            f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            "--initial-cluster=" + ",".join(f"{it}=http://{it}:{PEER_PORT}" for it in HOSTS)]

    async def ask(self, reader, writer, request):
        if request == "write":
            answer = await self.post(reader, writer, "kv/put", '{"key":"YQ==","value":"YQ=="}')
            return int(answer["header"]["revision"])
        status = await self.post(reader, writer, "maintenance/status", "{}")
        return status.get("leader") == status["header"]["member_id"]

    async def post(self, reader, writer, path, body):
        head = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\n\r\n{body}".encode())

        words = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split()
        if words[1] != "200":
            raise ConnectionError(f"etcd answered with status {words[1]}")
        return json.loads(await reader.readexactly(int(words[words.index("content-length:") + 1])))


class Client:
    def __init__(self, system):
        self.system = system
        self.idle = {host: [] for host in HOSTS}
        # The time and the revision of each acknowledged write.
        self.acknowledged = []

    async def ask(self, host, request):
        """Returns the answer, or None after an error or a timeout."""
        idle = self.idle[host]
        try:
            if not idle:
                idle.append(await asyncio.open_connection(host, CLIENT_PORT))
        except OSError:
            return None

        reader, writer = idle.pop()
        try:
            answer = await asyncio.wait_for(self.system.ask(reader, writer, request), WRITE_TIMEOUT)
        except (OSError, EOFError, asyncio.TimeoutError):
            writer.close()
            return None
        idle.append((reader, writer))
        return answer

    async def find_primary(self):
        """Waits until a write succeeds through every node."""
        deadline = monotonic() + PATIENCE
        while monotonic() < deadline:
            if all([await self.ask(host, "write") for host in HOSTS]):
                for host in HOSTS:
                    if await self.ask(host, "is_primary"):
                        return host
            await asyncio.sleep(0.05)
        raise Failure(f"{self.system.name} did not serve within {PATIENCE} s of its start")

    async def write(self, host):
        if revision := await self.ask(host, "write"):
            self.acknowledged.append((monotonic(), revision))

    async def keep_writing(self, hosts):
        # The event loop alone would not keep the tasks alive.
        writes = []
        for host in cycle(hosts):
            writes.append(asyncio.create_task(self.write(host)))
            await asyncio.sleep(WRITE_INTERVAL)


async def observe(system, processes, fault):
    """Returns the times of the acknowledgements, in seconds after the fault."""
    client = Client(system)
    primary = await client.find_primary()
    load = asyncio.create_task(client.keep_writing([host for host in HOSTS if host != primary]))

    # The random part keeps the fault from always meeting the same phase of the heartbeats.
    await asyncio.sleep(2 * SHOWN_BEFORE + random.uniform(0, 0.2))
    if not client.acknowledged or not await client.ask(primary, "is_primary"):
        raise Failure(f"{system.name} was not stable before the fault; is the machine busy?")
    processes[primary].send_signal(fault)
    struck = monotonic()

    while client.acknowledged[-1][0] < struck + SHOWN_AFTER:
        if monotonic() > struck + PATIENCE:
            raise Failure(f"{system.name} did not serve within {PATIENCE} s of the fault")
        await asyncio.sleep(0.05)
    load.cancel()

    times, revisions = zip(*client.acknowledged)
    if len(set(revisions)) < len(revisions):
        raise Failure(f"{system.name} gave two writes the same revision, so it has lost one")
    return [time - struck for time in times]


def turn(system, fault, directory):
    """Starts three processes with empty files, and strikes their primary."""
    with ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        log = cleanup.enter_context(open(home / "log", "w"))
        processes = {}
        for host in HOSTS:
            process = subprocess.Popen(system.command(host, home / host), stdout=log, stderr=log)
            processes[host] = cleanup.enter_context(process)
            cleanup.callback(process.kill)

        try:
            times = asyncio.run(observe(system, processes, fault))
        except Failure as failure:
            raise Failure(f"{failure}\n{(home / 'log').read_text()[-2000:]}") from None

    gaps = list(zip(times, times[1:]))
    pause = max(end - start for start, end in gaps if end > 0)
    shown = [gap for gap in gaps if gap[1] - gap[0] >= min(pause, SHORTEST_SHOWN_GAP)]
    return {
        "pause_ms": round(pause * 1000),
        "gaps_s": [[round(start, 3), round(end, 3)] for start, end in shown],
        "end_s": round(times[-1], 3),
    }


def prepare():
    if not shutil.which("etcd"):
        raise Failure("etcd is not on the PATH; install it, for example as Debian's etcd-server")
    return build("benches/compare/groups")


def measure(program, directory, rounds):
    # The first of etcd's two survivors stands for election after 1.3 timeouts on average. With
    # 500 ms, that is close to Outrigger's default `takeover` of 700 ms.
    systems = [Outrigger(program), Etcd("etcd", 1000), Etcd("etcd, tuned", 500)]
    cases = {fault: {system.name: [] for system in systems} for fault in FAULTS}

    os.sync()
    for _ in range(rounds):
        for fault in FAULTS:
            for system in systems:
                cases[fault][system.name].append(turn(system, FAULTS[fault], directory))
        systems.append(systems.pop(0))
    return {"beside": f"etcd {output('etcd', '--version').split()[2]}", "cases": cases}


def pauses(turns):
    """Returns the shortest, the median and the longest pause, in milliseconds."""
    return [number(pick(turn["pause_ms"] for turn in turns)) for pick in (min, median, max)]


def draw(figure, cases):
    figure.suptitle("A failover: each line is a round, and breaks while no write is acknowledged")
    panels = figure.subplots(1, len(cases), sharex=True, sharey=True)

    for axes, (fault, systems) in zip(panels, cases.items()):
        for row, (name, turns) in enumerate(systems.items()):
            height = 0.6 / len(turns)
            for line, turn in enumerate(turns):
                edges = [-SHOWN_BEFORE, *sum(turn["gaps_s"], []), turn["end_s"]]
                served = [(start, end - start) for start, end in zip(edges[::2], edges[1::2])]
                axes.broken_barh(served, (row - 0.3 + line * height, 0.7 * height), linewidth=0,
                                 color=OURS if name == Outrigger.name else THEIRS)
            _, middle, longest = pauses(turns)
            axes.text(0.06, row - 0.37, f"median {middle} ms, longest {longest} ms", fontsize=9)

        axes.axvline(0, color="#24292f", linewidth=0.6)
        axes.set(title=f"the primary is {fault}", xlabel="seconds after the fault")
        axes.set_yticks(range(len(systems)), systems)
        axes.set_ylim(len(systems) - 0.6, -0.65)
    panels[0].set_xlim(left=-SHOWN_BEFORE)


def details(cases):
    rows = [[fault, name, *pauses(turns)]
            for fault, systems in cases.items() for name, turns in systems.items()]
    head = ["the primary is", "system", "shortest pause, ms", "median, ms", "longest, ms"]
    return table(head, rows)


def summary(cases):
    for fault, systems in cases.items():
        ours, default, tuned = (
            "{1} ms, longest {2} ms".format(*pauses(turns)) for turns in systems.values())
        yield [f"pause when the primary is {fault}", ours, f"etcd: {default}; tuned: {tuned}"]

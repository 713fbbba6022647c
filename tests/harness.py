"""Starts processes and waits for named conditions, for all tests that are written in Python.

A command is a list of arguments, or a string for bash. Time limits only end a run that has failed,
so they are generous; LAB_PATIENCE changes that of `eventually`, in seconds.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
PATIENCE = int(os.environ.get("LAB_PATIENCE", 120))


def eventually(what, look, is_right=bool, *, tolerate=(), seconds=PATIENCE):
    """Looks until the result is right, and returns it. An exception in `tolerate` means "not yet"."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            seen = look()
            if is_right(seen):
                return seen
        except tolerate as error:
            seen = error

        assert time.monotonic() < deadline, f"waited {seconds} s until {what}, and last saw: {seen}"
        time.sleep(0.05)


def arguments(command):
    return ["bash", "-ec", command] if isinstance(command, str) else command


def execute(command, code=0, **options):
    """Runs a command to its end, and checks its exit code unless `code` is None."""
    defaults = dict(stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, timeout=600)
    done = subprocess.run(arguments(command), **defaults | options)
    assert code in (None, done.returncode), (
        f"{command}: exit code {done.returncode}: {done.stdout}{done.stderr or ''}")
    return done


def run(command, code=0, **options):
    """Like `execute`, but returns only the standard output."""
    return execute(command, code, **options).stdout


class Process(subprocess.Popen):
    """A command in the background. Its output is appended to the file `log`, or else is ours."""

    def __init__(self, command, log=None, **options):
        with open(log, "a") if log else contextlib.nullcontext() as file:
            defaults = dict(stdin=subprocess.DEVNULL, stdout=file, stderr=file, text=True)
            super().__init__(arguments(command), **defaults | options)

    @classmethod
    def listening(cls, command, log=None):
        """Starts a server, and waits for the line that it prints once it listens."""
        process = cls(command, log, stdout=subprocess.PIPE)
        assert process.stdout.readline(), f"{command} exited before it listened"
        return process

    def is_running(self):
        return self.poll() is None

    def stop(self, number):
        """Sends a signal to this process alone, and returns its exit code."""
        self.send_signal(number)
        return self.wait(PATIENCE)

    def signal_family(self, number):
        """Sends SIGKILL, SIGSTOP or SIGCONT to the process and all its descendants."""
        pids = [self.pid] if self.is_running() else []
        for pid in pids:
            with contextlib.suppress(OSError):
                # A stopped process cannot start a child that this loop would miss.
                os.kill(pid, signal.SIGSTOP)
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, children.read_text().split())

        signal_all(pids, number)

    def kill_family(self):
        self.signal_family(signal.SIGKILL)
        self.wait()


def signal_all(pids, number):
    """Sends a signal to those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def is_isolated():
    """Returns whether this script was started by `isolated_command`."""
    return os.getppid() == 1 and "OUTRIGGER_ISOLATED" in os.environ


def isolated_command():
    """Returns a command that runs this script again, in namespaces of its own.

    All its processes, mounts and networks vanish with the shell, which also reaps orphans.
    """
    unshare = "unshare --net --ipc --pid --mount-proc --kill-child bash -c".split()
    script = [sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
    return [*unshare, 'OUTRIGGER_ISOLATED=1 "$@"; exit', "-", *script]


def add_switch(address):
    """Creates the bridge between the hosts, on which this process has `address`."""
    run(f"""ip link set lo up; ip link add switch address 02:00:00:00:00:01 up type bridge
        ip addr add {address} dev switch""")


def add_host(name):
    """Creates a network namespace whose `eth0` is plugged into the switch."""
    run(f"""n={name}
        ip netns add $n; ip link add $n type veth peer name eth0 netns $n
        ip link set $n master switch up; ip -n $n link set lo up; ip -n $n link set eth0 up""")


def on_host(name, command):
    """Returns a command that runs `command` in the network of a host."""
    return ["nsenter", f"--net=/run/netns/{name}", *arguments(command)]


def browser(*handlers):
    """Returns an opener of URLs that ignores the proxies of the environment."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), *handlers)


def section(page, heading):
    """Returns the text below a heading such as "## Restore", with its subsections."""
    text = (REPOSITORY / page).read_text().split(f"\n{heading}\n")[1]
    level = heading.count("#")
    return re.split(f"\n#{{2,{level}}} ", text)[0]


def blocks(text, language):
    """Returns the blocks of code in a language that a page has."""
    return re.findall(f"```{language}\n(.*?)```", text, re.S)

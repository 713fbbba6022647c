"""A scratch directory, a loopback network, and the processes that run in them.

Catalogs, agents and contexts store absolute paths and addresses. So data must be opened where it
was written, and both `ROOT` and the addresses are fixed for as long as the corpora are kept.
"""

import contextlib
import fcntl
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

from expectations import Fatal, Fault, expect

ROOT = Path("/tmp/outrigger-upgrades")
# This limit, in seconds, only ends a run that has failed.
PATIENCE = int(os.environ.get("LAB_PATIENCE", "120"))


class Lab:
    """The directory `ROOT`/`name` and the network 127.27.`net`.0/24, for one test at a time.

    Use it in a `with` statement, which waits for any other run that has this name. The programs are
    those of `build`. Afterwards, `kept_logs` has what they have printed.
    """

    def __init__(self, name, net, build, kept_logs):
        self.net = net
        self.build = build
        self.kept_logs = kept_logs
        self.dir = ROOT / name
        self.data = self.dir / "data"
        self.bin = self.dir / "bin"
        self.logs = self.dir / "logs"
        self.tmp = self.dir / "tmp"
        self.children = []
        # The data directories on which a node, an agent or an instance has run.
        self.used_dirs = set()

    def __enter__(self):
        os.umask(0o022)
        self.lock = lock_directory(self.dir)

        # A run that was killed has left its processes and files.
        self.kill_all()
        for entry in self.dir.iterdir():
            shutil.rmtree(entry)
        for directory in [self.data, self.bin, self.logs, self.tmp]:
            directory.mkdir()
        return self

    def __exit__(self, *_):
        self.kill_all()
        self.collect_logs()
        shutil.rmtree(self.kept_logs, ignore_errors=True)
        shutil.copytree(self.logs, self.kept_logs)

        shutil.rmtree(self.dir)
        os.close(self.lock)
        # The next run may be that of another user, who could not write to our directory.
        with contextlib.suppress(OSError):
            ROOT.rmdir()

    def host(self, number):
        return f"127.27.{self.net}.{number}"

    def install(self, build, program, name=None):
        """Puts a program into `bin`, in place of the one that has this name."""
        path = self.bin / (name or program)
        path.unlink(missing_ok=True)
        try:
            os.link(build.path(program), path)
        except OSError:
            shutil.copy(build.path(program), path)

    def program(self, name):
        """Returns the path of a program in `bin`, where a catalog finds it in every run."""
        path = self.bin / name
        if not path.exists():
            self.install(self.build, name)
        return path

    def environment(self):
        """Leaves out the caller's variables, some of which would select a cluster."""
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.tmp),
            "TMPDIR": str(self.tmp),
            "USER": "admin",
            "LC_ALL": "C",
            "NO_COLOR": "1",
        }

    def execute(self, program, *words, env=None, **options):
        """Runs a command to its end, whatever its exit code."""
        words = [str(self.program(program)), *map(str, words)]
        options = {"cwd": self.data, "stdin": subprocess.DEVNULL} | options
        started = time.monotonic()
        try:
            done = subprocess.run(
                words,
                env=self.environment() | (env or {}),
                capture_output=True,
                text=True,
                timeout=3 * PATIENCE,
                check=False,
                **options,
            )
        except subprocess.TimeoutExpired:
            raise Fatal(f"`{describe(words)}` does not exit") from None

        outcome = f"exit code {done.returncode} after {time.monotonic() - started:.1f} s"
        with open(self.logs / "commands.txt", "a") as log:
            print("$", *words, f"# {outcome}\n{done.stdout[:3000]}{done.stderr}", file=log)
        with open(self.logs / "commands.log", "a") as log:
            log.write(done.stderr)
        return done

    def run(self, program, *words, **options):
        """Runs a command that must succeed, and returns its output."""
        done = self.execute(program, *words, **options)
        said = " ".join((done.stderr.strip() or done.stdout).split())
        said = said[max(0, said.find("error: ")) :][:500]
        expect(
            done.returncode == 0, f"`{describe(done.args)}` exits with {done.returncode}: {said}"
        )
        return done.stdout

    def until(self, what, is_reached):
        """Waits until a function returns something true, and returns that."""
        deadline = time.monotonic() + PATIENCE
        pause = 0.02
        while True:
            for child in self.children:
                child.must_run()

            reason = ""
            try:
                if result := is_reached():
                    return result
            except Fatal:
                raise
            except (Fault, OSError) as error:
                reason = f": {error}"

            if time.monotonic() > deadline:
                raise Fatal(f"waited {PATIENCE} s until {what}{reason}")
            time.sleep(pause)
            pause = min(2 * pause, 0.4)

    def retry(self, what, attempt):
        """Repeats a function until it raises no fault, and returns its result."""
        return self.until(what, lambda: [attempt()])[0]

    def ask_line(self, host, port, line):
        """Sends a line to a server, and returns the line with which it answers."""
        with socket.create_connection((host, port), timeout=PATIENCE) as connection:
            connection.sendall(line.encode() + b"\n")
            answer = connection.makefile().readline()
        expect(answer, f"{host}:{port} has closed the connection")
        return answer.strip()

    def pids(self):
        """Returns the processes that run a program in `bin`, which include the agents' children."""
        found = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                is_in_bin = Path(os.readlink(f"/proc/{pid}/exe")).is_relative_to(self.bin.resolve())
                # A run in a container has the same paths, but a directory and a lock of its own.
                if is_in_bin and self.bin.samefile(f"/proc/{pid}/root{self.bin}"):
                    found.append(int(pid))
        return found

    def kill_all(self):
        """Kills all processes as at one instant: none can react to the death of another."""
        for pid in self.pids():
            send_signal(pid, signal.SIGSTOP)

        while pids := self.pids():
            handles = open_processes(pids)
            for pid in pids:
                send_signal(pid, signal.SIGKILL)
            wait_for_exits(handles)

        while self.children:
            self.children[0].kill()

    def collect_logs(self):
        """Moves the logs that agents keep for their instances to `logs`."""
        for file in self.data.glob("**/agent/instances/*.log*"):
            shutil.move(file, self.logs / "-".join(file.relative_to(self.data).parts))


class Process:
    """A program in the background, whose exit is a fault unless the test has asked for it."""

    def __init__(self, lab, name, program, *words, env=None, **options):
        self.lab = lab
        self.name = name
        self.log = lab.logs / f"{name}.log"
        with open(self.log, "a") as log:
            defaults = {"cwd": lab.data, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.popen = subprocess.Popen(
                [lab.program(program), *map(str, words)],
                env=lab.environment() | (env or {}),
                start_new_session=True,
                text=True,
                **defaults | options,
            )
        lab.children.append(self)

    def must_run(self):
        if self.popen.poll() is not None:
            raise Fatal(self.describe_exit())

    def describe_exit(self):
        lines = self.log.read_text(errors="replace").splitlines()
        errors = [number for number, line in enumerate(lines) if line.startswith("error")]
        said = " ".join(lines[errors[-1] if errors else -1 :])
        return f"{self.name} exits with {self.popen.returncode}: {said[:500]}"

    def wait(self):
        try:
            self.popen.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            raise Fatal(f"{self.name} does not exit") from None
        self.lab.children.remove(self)

    def signal_and_wait(self, number):
        self.popen.send_signal(number)
        self.wait()

    def kill(self):
        self.signal_and_wait(signal.SIGKILL)

    def stop(self):
        self.signal_and_wait(signal.SIGTERM)


def describe(words):
    return " ".join([Path(words[0]).name, *words[1:3]])


def send_signal(pid, number):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def open_processes(pids):
    handles = []
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            handles.append(os.pidfd_open(pid))
    return handles


def wait_for_exits(handles):
    """A dying process loses its name in /proc before it releases its files, locks and ports."""
    for handle in handles:
        select.select([handle], [], [], PATIENCE)
        os.close(handle)


def lock_directory(directory):
    """Creates and locks a directory. The kernel releases the lock of a run that is killed."""
    while True:
        # The previous holder removes the directory, and perhaps its parent.
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as cleanup:
            directory.mkdir(parents=True, exist_ok=True)
            lock = os.open(directory, os.O_RDONLY)
            cleanup.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX)
            if os.path.samestat(os.fstat(lock), directory.stat()):
                cleanup.pop_all()
                return lock


def toml(keys):
    """Formats keys whose values are written the same in JSON and in TOML."""
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())

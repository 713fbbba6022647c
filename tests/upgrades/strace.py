"""Runs a program under strace, which can kill it just before a system call."""

import re
import shutil
from collections import Counter
from dataclasses import dataclass, field

from expectations import Fatal
from lab import Process

SYNCS = ["fsync", "fdatasync", "sync_file_range", "syncfs"]
OPENS = ["open", "openat"]
CHANGES = [
    *["write", "writev", "pwrite64", "pwritev", "pwritev2", "copy_file_range", "sendfile"],
    *["creat", "truncate", "ftruncate", "fallocate", "mkdir", "mkdirat", "link", "linkat"],
    *["rename", "renameat", "renameat2", "unlink", "unlinkat", "rmdir"],
]
FILE_CALLS = SYNCS + OPENS + CHANGES


@dataclass(frozen=True)
class Call:
    """A system call. Two are equal if they have the same name and paths."""

    name: str
    # From 1, for each thread and name, which is how strace counts.
    number: int = field(compare=False)
    paths: tuple
    arguments: str = field(compare=False)
    thread: str = field(compare=False)
    is_unfinished: bool = field(compare=False)

    def key(self):
        """Returns what `Traced` needs to kill a program before this call."""
        return self.name, self.number

    def is_mutation(self):
        return self.name not in OPENS or bool(re.search("O_CREAT|O_TRUNC", self.arguments))

    def __str__(self):
        return " ".join([f"{self.name} #{self.number}", *self.paths])


def parse_paths(arguments):
    """Returns the absolute paths and those of descriptors, but not that of a call's result."""
    arguments = re.sub(r"AT_FDCWD<[^>]*>|\) += .*", "", arguments)
    arguments = re.sub(r'>, "([\w.-]+)"(?=, (0$|0 |AT_|O_))', r"/\1>", arguments)
    return tuple(re.findall(r'["<](/[^">]*)[">]', arguments))


class Traced(Process):
    """Records the calls with some names, and only those on `paths` if there are any.

    `kill_before` is the name and the number of a call.
    """

    def __init__(self, lab, command, names, paths=(), kill_before=None, **options):
        strace = shutil.which("strace")
        if not strace:
            raise Fatal("install strace")

        self.trace = lab.tmp / "trace"
        self.trace.write_text("")
        # With -b, the programs that this one starts are left alone. With ?, a name may be one that
        # this architecture lacks.
        words = ["-f", "-b", "execve", "-y", "-s", 100, "-o", self.trace]
        words += ["-e", "trace=" + ",".join(f"?{name}" for name in names)]
        words += [f"--trace-path={path}" for path in paths]
        if kill_before:
            words += ["-e", "inject={}:signal=KILL:when={}".format(*kill_before)]

        program, *arguments = command
        super().__init__(lab, "traced", strace, *words, lab.program(program), *arguments, **options)

    def must_run(self):
        """The caller judges its exit."""

    def has_exited(self):
        return self.popen.poll() is not None

    def was_killed(self):
        return "+++ killed by SIGKILL +++" in self.trace.read_text()

    def calls(self):
        calls = []
        counts = Counter()
        for thread, name, rest in re.findall(r"(?m)^(\d+) +(\w+)\((.*)\n", self.trace.read_text()):
            counts[thread, name] += 1
            is_unfinished = not re.search(r"\) += -?\d", rest)
            number = counts[thread, name]
            calls.append(Call(name, number, parse_paths(rest), rest, thread, is_unfinished))
        return calls

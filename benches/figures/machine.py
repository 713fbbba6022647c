"""Builds and runs the programs that measure, and describes the machine on which they ran."""

import json
import os
import platform
import re
import subprocess
from datetime import date
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class Failure(Exception):
    """A figure cannot be measured or shown."""


def output(*command):
    words = [str(word) for word in command]
    return subprocess.check_output(words, cwd=ROOT, text=True).strip()


def report(*command):
    """Runs a benchmark and returns its cases, without the digits that are only noise."""
    os.sync()
    text = output(*command, "--json")
    return json.loads(text, parse_float=lambda number: round(float(number), 2))["cases"]


def build(package):
    """Builds the package in this directory, and returns the path of its program."""
    messages = output(
        "cargo", "build", "--release", "--locked", "--no-default-features",
        "--message-format=json-render-diagnostics", f"--manifest-path={package}/Cargo.toml")
    programs = (json.loads(line).get("executable") for line in messages.splitlines())
    return next(program for program in programs if program)


def pinned_version(package, dependency):
    # Not from the lock file, which also has the older openraft that hiqlite uses.
    manifest = (ROOT / package / "Cargo.toml").read_text()
    version = re.search(f'\n{dependency} = .*?"=(.*?)"', manifest)[1]
    return f"{dependency} {version}"


def circumstances(directory):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = re.sub(r"\((R|TM)\)| Processor| CPU", "", model[1]) if model else platform.machine()
    file_system = output("findmnt", "-fno", "FSTYPE", "--target", directory)

    commit = output("git", "rev-parse", "--short=8", "HEAD")
    if output("git", "status", "--porcelain", "--", ":!docs", ":!*.md"):
        commit += " with changes"
    return {
        "date": date.today().isoformat(),
        "commit": commit,
        "machine": f"{len(os.sched_getaffinity(0))} cores of {processor}, {file_system}",
        "kernel": platform.release().split("-")[0],
        "compiler": output("rustc", "--version"),
    }

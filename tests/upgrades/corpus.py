"""Checks that the current build opens what every release has stored.

    corpus.py check [COMMIT] [KIND...]   the gate; run `cargo test --workspace --no-run` first
    corpus.py add COMMIT                 builds a release, and stores its corpus

A corpus has whole directories and archives. The files in `kinds/` say how each kind is stored, and
what its check requires; `side_effects.py` has what all checks require. A corpus never changes, so
a check that fails has found something.

Both commands need Linux, Python 3.11, GNU tar, and PostgreSQL in the major version of the corpus
(PGBIN, or Debian's). `add` also needs `openssl` and `fallocate`. The clock must not be earlier than
the corpus. LAB_PATIENCE changes the limit of each wait, in seconds.
"""

import argparse
import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
from functools import partial
from pathlib import Path

import builds
import corpus_file
from builds import TARGET, Build
from corpus_file import CORPORA, RELEASES, Corpus
from expectations import Fault
from kinds import KINDS
from lab import Lab
from side_effects import Watch


def attempt(title, work):
    """Runs and reports one job. `work` returns a summary and a result; a failure returns None."""
    started = time.monotonic()
    result = None
    try:
        summary, result = work()
        outcome = f"ok: {summary}"
    except Fault as fault:
        outcome = f"FAILED: {fault}"
    except Exception:  # noqa: BLE001 - the other kinds still have to run
        outcome = f"FAILED: {traceback.format_exc()}"

    print(f"{title:32} {time.monotonic() - started:4.0f} s  {outcome}", flush=True)
    return result


def side_by_side(jobs, function, items):
    """Gives each item a process of its own, because leases and signals belong to a process."""
    with multiprocessing.Pool(jobs, exit_on_sigterm, maxtasksperchild=1) as pool:
        return pool.map(function, items, chunksize=1)


def exit_on_sigterm():
    """An exception lets each lab kill its processes."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))


def store_kind(build, previous, logs, name):
    kind = KINDS[name]

    def work():
        with Lab(kind.lab_name, kind.net, build, logs / name) as lab:
            if kind.source:
                expected = kind.store(lab, previous.unpack(kind.source, lab))
            else:
                expected = kind.store(lab)

            lab.kill_all()
            lab.collect_logs()
            packed = corpus_file.pack(lab, expected)
            return f"{len(packed) // 1024} KiB", packed

    return attempt(f"store {name}", work)


def check_kind(build, logs, job):
    corpus, name = job
    kind = KINDS[name]

    def work():
        with Lab(kind.lab_name, kind.net, build, logs / corpus.commit / name) as lab:
            expected = corpus.unpack(name, lab)
            watch = Watch(lab)
            summary = kind.check(lab, expected)

            lab.kill_all()
            watch.check([lab.data / directory for directory in kind.rebuilt])
            return summary, True

    return attempt(f"{corpus.commit} {name}", work)


def find_obstacle(kind, checkout, previous):
    """Returns why a release cannot store a kind, or None if it can."""
    if kind.source and not previous:
        return "there is no earlier release whose data it could use"
    return kind.obstacle and kind.obstacle(checkout)


def add(options):
    commit = builds.short_name(options.commit)
    corpus = Corpus(options.corpora, commit)
    if corpus.path.exists():
        sys.exit(f"{corpus.path} exists, and a corpus is never replaced")

    checkout = options.checkout.resolve() if options.checkout else builds.export(commit)
    if options.checkout and builds.short_name("HEAD", checkout) != commit:
        sys.exit(f"{checkout} is not a checkout of {commit}")
    build = Build(checkout / "target") if options.no_build else builds.build(checkout)

    releases = corpus_file.releases()
    earlier = releases[: releases.index(commit)] if commit in releases else releases
    previous = Corpus(options.corpora, earlier[-1]) if earlier else None

    obstacles = {name: find_obstacle(kind, checkout, previous) for name, kind in KINDS.items()}
    cannot_store = {name: reason for name, reason in obstacles.items() if reason}
    names = [name for name in KINDS if name not in cannot_store]

    logs = options.logs / f"store-{commit}"
    packed = side_by_side(options.jobs, partial(store_kind, build, previous, logs), names)
    if not all(packed):
        sys.exit(f"no corpus was written; the logs are in {logs}")

    manifest = {
        "commit": commit,
        "version": build.version(),
        "kinds": names,
        "cannot_store": cannot_store,
    }
    corpus_file.write(corpus.path, manifest, dict(zip(names, packed)))
    if commit not in releases:
        RELEASES.write_text("".join(f"{release}\n" for release in [*releases, commit]))
    if options.corpora == CORPORA:
        subprocess.run([sys.executable, ".ci/released", "add"], cwd=builds.REPOSITORY, check=True)
    print(f"wrote {corpus.path}, {corpus.path.stat().st_size / 1e6:.1f} MB; now run `check`")


def plan(options):
    """Returns the selected pairs of a corpus and a kind. Exits if anything would be skipped."""
    releases = corpus_file.releases()
    for word in options.selection:
        if word not in releases and word not in KINDS:
            sys.exit(f"{word} is none of: {', '.join([*releases, *KINDS])}")
    for file in options.corpora.glob("*.tar"):
        if file.stem not in releases:
            sys.exit(f"{RELEASES} does not list the commit of {file}")

    commits = [it for it in releases if it in options.selection] or releases
    names = [it for it in KINDS if it in options.selection] or list(KINDS)

    jobs = []
    for corpus in (Corpus(options.corpora, commit) for commit in commits):
        if not corpus.path.exists():
            sys.exit(f"{corpus.path} is missing")
        manifest = corpus.manifest()
        if unchecked := [name for name in manifest["kinds"] if name not in KINDS]:
            sys.exit(f"{corpus.path} has kinds without a check: {', '.join(unchecked)}")

        for name in names:
            if name in manifest["kinds"]:
                jobs.append((corpus, name))
            else:
                reason = manifest["cannot_store"].get(name, "the kind is newer than the corpus")
                print(f"{corpus.commit} has no {name}: {reason}", flush=True)

    if not jobs:
        sys.exit("there is nothing to check")
    return jobs


def check(options):
    started = time.monotonic()
    jobs = plan(options)
    passed = side_by_side(
        options.jobs, partial(check_kind, Build(options.target), options.logs), jobs
    )

    failed = [f"{corpus.commit} {name}" for (corpus, name), ok in zip(jobs, passed) if not ok]
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}; the logs are in {options.logs}")
    print(f"ok: {len(jobs)} checks in {time.monotonic() - started:.0f} s")


def parse_arguments():
    common = argparse.ArgumentParser(add_help=False)
    # A kind spends about half of its time waiting for timers and disks.
    jobs = min(2 * len(os.sched_getaffinity(0)), 8)
    common.add_argument("--jobs", type=int, default=jobs, help="how many kinds run at a time")
    common.add_argument("--corpora", type=Path, default=CORPORA, help="the corpora's directory")
    common.add_argument("--logs", type=Path, default=TARGET / "upgrades/logs", help="where logs go")

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True)

    checking = commands.add_parser("check", parents=[common])
    checking.add_argument("selection", nargs="*", metavar="COMMIT|KIND", help="check only these")
    checking.add_argument("--target", type=Path, default=TARGET, help="Cargo's target directory")
    checking.set_defaults(command=check)

    adding = commands.add_parser("add", parents=[common])
    adding.add_argument("commit")
    adding.add_argument("--checkout", type=Path, help="use this checkout of the commit")
    adding.add_argument("--no-build", action="store_true", help="its programs and keeper are built")
    adding.set_defaults(command=add)
    return parser.parse_args()


if __name__ == "__main__":
    exit_on_sigterm()
    arguments = parse_arguments()
    arguments.command(arguments)

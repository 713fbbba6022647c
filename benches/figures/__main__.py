"""Measures the README's figures, draws them, and rewrites the tables that show them.

    python3 benches/figures --dir D             all four, on the disk of D
    python3 benches/figures --dir D failover    only this one
    python3 benches/figures --redraw            pictures and tables from the stored results

It needs matplotlib, etcd, iproute2, and either root or user namespaces. OUTRIGGER_BENCH may name
a release build of outrigger-bench, which is then not built again.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

import failover
import group
import log
import stream
from machine import ROOT, Failure, circumstances
from presentation import picture, table

# Each of these modules has `prepare`, `measure`, `details` and `summary`, and `draw` for a picture.
FIGURES = {"group": group, "log": log, "stream": stream, "failover": failover}
RESULTS = ROOT / "docs/design/figures"
PERFORMANCE = ROOT / "docs/design/performance.md"
MIN_ROUNDS = 5


def arguments():
    parser = argparse.ArgumentParser(
        prog="python3 benches/figures", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("figures", nargs="*", metavar="FIGURE", help=", ".join(FIGURES))
    parser.add_argument("--rounds", type=int, default=MIN_ROUNDS, help="default and minimum: 5")
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--dir", type=Path, help="measure, with temporary files in this directory")
    mode.add_argument("--redraw", action="store_true", help="use the stored results")
    mode.add_argument("--check", action="store_true", help="fail if a table differs from them")

    args = parser.parse_args()
    if args.rounds < MIN_ROUNDS:
        parser.error(f"fewer than {MIN_ROUNDS} rounds show little but the noise of the disk")
    if not set(args.figures) <= set(FIGURES):
        parser.error(f"the figures are {', '.join(FIGURES)}")
    return args


def measure(names, directory, rounds):
    # All builds come first, so that a missing tool does not end a run halfway.
    programs = {name: FIGURES[name].prepare() for name in names}
    directory.mkdir(parents=True, exist_ok=True)

    for name in names:
        print(f"measuring {name}", file=sys.stderr)
        result = circumstances(directory) | {"rounds": rounds}
        with tempfile.TemporaryDirectory(prefix="outrigger-figures-", dir=directory) as scratch:
            result |= FIGURES[name].measure(programs[name], Path(scratch), rounds)

        # With one line for each innermost list or object, a person can still read the file.
        text = json.dumps(result, indent=1)
        text = re.sub(r"[\[{][^\[\]{}]*[\]}]", lambda found: " ".join(found[0].split()), text)
        (RESULTS / f"{name}.json").write_text(text + "\n")


def pages(results):
    """Returns the text that each page should have."""
    summary = [row for name in FIGURES for row in FIGURES[name].summary(results[name]["cases"])]
    columns = ["date", "commit", "rounds", "beside", "machine"]
    runs = [[name, *(results[name][column] for column in columns)] for name in FIGURES]
    details = {name: FIGURES[name].details(results[name]["cases"]) for name in FIGURES}
    overview = {
        "summary": table(["case", "Outrigger", "beside"], summary),
        "runs": table(["figure", *columns], runs),
    }
    return {PERFORMANCE: filled(PERFORMANCE, details | overview)}


def filled(page, tables):
    text = page.read_text()
    for name, content in tables.items():
        start = f"<!-- benches/figures writes this: {name} -->\n"
        before, _, rest = text.partition(start)
        _, end, after = rest.partition("<!-- end -->")
        if not end:
            raise Failure(f"{page} lacks the line {start.strip()} or its <!-- end -->")
        text = f"{before}{start}\n{content}\n\n{end}{after}"
    return text


def main():
    args = arguments()
    names = args.figures or list(FIGURES)
    if not args.check and not find_spec("matplotlib"):
        raise Failure("matplotlib is missing; install it with pip, or Debian's python3-matplotlib")
    if args.dir:
        measure(names, args.dir.resolve(), args.rounds)

    results = {name: json.loads((RESULTS / f"{name}.json").read_text()) for name in FIGURES}
    stale = {page: text for page, text in pages(results).items() if text != page.read_text()}
    if args.check:
        for page in stale:
            print(f"{page} differs from the results; run python3 benches/figures --redraw")
        return 1 if stale else 0

    for page, text in stale.items():
        page.write_text(text)
    for name in names:
        if not hasattr(FIGURES[name], "draw"):
            continue
        with picture(RESULTS / f"{name}.svg", results[name]) as figure:
            FIGURES[name].draw(figure, results[name]["cases"])
        print(f"drew {RESULTS / name}.svg")
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)

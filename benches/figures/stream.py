"""The stream from a primary to its mirror, beside a bare program and the bare link."""

import os
import tempfile
from statistics import median

from machine import build, output, report
from presentation import NEUTRAL, OURS, THEIRS, bar, column, number, ratios, spread, table

# Gbit/s, and where the logs are. Memory stands in for disks that are faster than the link.
SETUPS = [(10, "on disk"), (10, "in memory")]
SERIES = {"Outrigger": OURS, "same work, bare": THEIRS, "link alone": NEUTRAL}
BULK = "bulk, 16 KiB"
LINK = f"{BULK}, beside the link"
NEW = f"{BULK}, new logs"
COMMIT = "commit, 1 caller, 128 B,"

# With a /run of its own, `ip netns` needs no privilege and leaves nothing behind.
ISOLATED = ["unshare", *(["--map-root-user"] if os.getuid() else []), "--net", "--mount",
            "sh", "-ec", 'mount -t tmpfs tmpfs /run; PATH=$PATH:/usr/sbin:/sbin; exec "$@"', "sh"]


def prepare():
    # This fails before the long builds if the machine cannot make the link.
    output(*ISOLATED, "bash", "-e", "tests/netns/link.sh")
    return os.path.abspath(os.environ.get("OUTRIGGER_BENCH") or build("benches"))


def measure(program, directory, rounds):
    cases = []
    for gigabits, place in SETUPS:
        parent = directory if place == "on disk" else "/dev/shm"
        with tempfile.TemporaryDirectory(prefix="outrigger-figures-", dir=parent) as scratch:
            rows = report(
                *ISOLATED, "env", f"RATE={gigabits}gbit", f"OUTRIGGER_BENCH={program}",
                "bash", "tests/netns/stream_10g.sh", "--suite", "--only", NEW, "--only", LINK,
                "--only", COMMIT, "--rounds", rounds, "--dir", scratch)

        rows = {row["case"]: row for row in rows}
        cases.append({
            "case": f"{gigabits} Gbit/s, logs {place}",
            "Outrigger": column(rows[BULK]["rounds"], 0),
            "same work, bare": column(rows[BULK]["rounds"], 1),
            "link alone": column(rows[LINK]["rounds"], 1),
            "warm": rate_and_counts(rows[BULK]),
            "new": rate_and_counts(rows[NEW]),
            "p50_us": column(rows[f"{COMMIT} p50"]["rounds"], 0),
            "bare_p50_us": column(rows[f"{COMMIT} p50"]["rounds"], 1),
            "p99_us": column(rows[f"{COMMIT} p99 over p50"]["rounds"], 0),
            "longest_us": rows[f"{COMMIT} longest"]["ours"],
        })
    return {"beside": "plain TCP and plain writes", "cases": cases}


def rate_and_counts(row):
    names = ["ours", "raw", "ratios", "bytes_written_per_byte", "records_per_sync"]
    return {name: row.get(name) for name in names}


def draw(figure, cases):
    figure.suptitle("Records of 16 KiB, committed on a primary and its mirror")
    axes = figure.subplots()

    legend = {}
    for row, case in enumerate(cases):
        for place, (name, colour) in zip([row - 0.27, row, row + 0.27], SERIES.items()):
            label = number(median(case[name]))
            legend[name] = bar(axes, place, case[name], label, color=colour, height=0.24)

    axes.set_yticks(range(len(cases)), [case["case"].replace(", ", ",\n") for case in cases])
    axes.invert_yaxis()
    axes.margins(x=0.1)
    axes.set_xlabel("MB/s (a dot is a round)")
    axes.legend(legend.values(), legend.keys(), loc="upper left", bbox_to_anchor=(1, 1))


def details(cases):
    bulk = []
    commits = []
    for case in cases:
        for age in "warm", "new":
            row = case[age]
            rates = map(number, [row["ours"], row["raw"], median(case["link alone"])])
            written = row["bytes_written_per_byte"]
            bulk.append([f"{case['case']}, {age}", *rates, spread(row["ratios"]),
                         f"{written:.2f}" if written else "", number(row["records_per_sync"])])

        waits = [median(case["p50_us"]), median(case["p99_us"]), case["longest_us"]]
        commits.append([case["case"], *(number(micros / 1000) for micros in waits),
                        spread(ratios(case["p50_us"], case["bare_p50_us"]))])

    head = ["one caller, 128 B", "p50, ms", "p99, ms", "longest, ms", "p50 over the baseline's"]
    counts = ["ratio to the same work", "bytes written per byte", "records per sync"]
    return "\n\n".join([table(["bulk, MB/s", *SERIES, *counts], bulk), table(head, commits)])


def summary(cases):
    for case in cases:
        ours, bare, link = (f"{number(median(case[name]))} MB/s" for name in SERIES)
        yield [f"stream, {case['case']}", ours, f"the same work, bare: {bare}; link alone: {link}"]

"""Throughput against latency of three nodes, beside openraft."""

from statistics import median

from machine import build, pinned_version, report
from presentation import (
    OURS, THEIRS, column, latencies, number, rate_and_tail, ratios, spread, table)

PACKAGE = "benches/compare/groups"
ENGINES = {"Outrigger": OURS, "openraft": THEIRS}
RATE = "writes_per_s"


def prepare():
    return build(PACKAGE)


def measure(program, directory, rounds):
    cases = []
    for case in report(program, "--engines=outrigger-3,openraft", "--writers=1,16,128,1024",
                       "--seconds=3", "--rounds", rounds, "--dir", directory):
        turns = dict(zip(ENGINES, column(case["engines"], "turns")))
        cases.append({"writers": case["writers"]} | turns)
    return {"beside": pinned_version(PACKAGE, "openraft"), "cases": cases}


def draw(figure, cases):
    writers = ", ".join(map(str, column(cases, "writers")))
    figure.suptitle(f"Durable writes on three nodes, with {writers} writers")
    panels = figure.subplots(1, 3, sharex=True, sharey=True)

    for axes, name, combine in zip(panels, ["p50", "p99", "longest"], [median, median, max]):
        for engine, colour in ENGINES.items():
            rates = [median(column(case[engine], RATE)) / 1000 for case in cases]
            waits = [combine(column(case[engine], f"{name}_us")) / 1000 for case in cases]
            axes.plot(rates, waits, "o-", color=colour, markersize=5, label=engine)
        axes.set(title=name, yscale="log")
        axes.yaxis.set_major_formatter("{x:g}")
        axes.grid()

    panels[0].set_ylabel("latency in ms")
    panels[0].legend(loc="upper left")
    panels[1].set_xlabel("thousand writes per second (lower and further right is better)")


def details(cases):
    rows = []
    for case in cases:
        ours, theirs = (column(case[engine], RATE) for engine in ENGINES)
        rows.append([f"{case['writers']:,}", "Outrigger", number(median(ours)),
                     *latencies(case["Outrigger"]), spread(ratios(ours, theirs))])
        rows.append(["", "openraft", number(median(theirs)), *latencies(case["openraft"]), ""])
    head = ["writers", "engine", "writes/s", "p50, ms", "p99, ms", "longest, ms", "ratio of rates"]
    return table(head, rows)


def summary(cases):
    for case in cases:
        writers = "1 writer" if case["writers"] == 1 else f"{case['writers']:,} writers"
        ours, theirs = (rate_and_tail(case[engine], RATE) for engine in ENGINES)
        yield [f"three nodes, {writers}", ours, f"openraft: {theirs}"]

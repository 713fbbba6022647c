"""The log alone, beside raft-engine."""

from statistics import median

from machine import build, pinned_version, report
from presentation import (
    OURS, THEIRS, bar, column, latencies, number, rate_and_tail, ratios, spread, table)

PACKAGE = "benches/compare"
ENGINES = {"Outrigger": OURS, "raft-engine": THEIRS}


def prepare():
    return build(PACKAGE)


def measure(program, directory, rounds):
    cases = []
    for case in report(program, "--engines=raft-engine", "--rounds", rounds, "--dir", directory):
        turns = dict(zip(ENGINES, column(case["engines"], "turns")))
        cases.append({"case": case["case"], "unit": case["unit"]} | turns)
    return {"beside": pinned_version(PACKAGE, "raft-engine"), "cases": cases}


def draw(figure, cases):
    figure.suptitle("Durable appends to one log")
    cases = [case for case in cases if "p99_us" in case["Outrigger"][0]]
    left, right = figure.subplots(1, 2, sharey=True, width_ratios=[3, 2])

    legend = {}
    for row, case in enumerate(cases):
        for place, (engine, colour) in zip([row - 0.2, row + 0.2], ENGINES.items()):
            rates = [rate / 1000 for rate in column(case[engine], "rate")]
            legend[engine] = bar(
                left, place, rates, number(median(rates)), color=colour, height=0.36)

            waits = [combine(column(case[engine], name)) / 1000 for name, combine
                     in [("p50_us", median), ("p99_us", median), ("longest_us", max)]]
            right.plot(waits, [place] * 3, "o-", color=colour, markersize=5)

    left.set_yticks(range(len(cases)), column(cases, "case"))
    left.invert_yaxis()
    left.margins(x=0.12)
    left.set_xlabel("thousand appends per second (a dot is a round)")
    left.legend(legend.values(), legend.keys(), loc="upper right")
    right.set(xscale="log", xlabel="p50, p99 and longest, in ms")
    right.xaxis.set_major_formatter("{x:g}")
    right.grid(axis="x")


def details(cases):
    rows = []
    for case in cases:
        ours, theirs = (column(case[engine], "rate") for engine in ENGINES)
        rows.append([case["case"], "Outrigger", f"{number(median(ours))} {case['unit']}",
                     *latencies(case["Outrigger"]), spread(ratios(ours, theirs))])
        rows.append(["", "raft-engine", f"{number(median(theirs))} {case['unit']}",
                     *latencies(case["raft-engine"]), ""])
    head = ["case", "engine", "rate", "p50, ms", "p99, ms", "longest, ms", "ratio of rates"]
    return table(head, rows)


def summary(cases):
    for case in cases:
        if case["case"] in ("8 threads, 128 B", "64 threads, 128 B"):
            ours, theirs = (rate_and_tail(case[engine], "rate") for engine in ENGINES)
            yield [f"log, {case['case']}", ours, f"raft-engine: {theirs}"]

"""Throughput against latency of three nodes."""

from statistics import median

from machine import build, report
from presentation import column, latencies, number, rate_and_tail, table

PACKAGE = "benches/compare/groups"
ENGINES = ["Outrigger"]
RATE = "writes_per_s"


def prepare():
    return build(PACKAGE)


def measure(program, directory, rounds):
    cases = []
    for case in report(program, "--engines=outrigger-3", "--writers=1,16,128,1024",
                       "--seconds=3", "--rounds", rounds, "--dir", directory):
        turns = dict(zip(ENGINES, column(case["engines"], "turns")))
        cases.append({"writers": case["writers"]} | turns)
    return {"beside": "nothing", "cases": cases}


def details(cases):
    rows = []
    for case in cases:
        ours = column(case["Outrigger"], RATE)
        rows.append([f"{case['writers']:,}", number(median(ours)), *latencies(case["Outrigger"])])
    head = ["writers", "writes/s", "p50, ms", "p99, ms", "longest, ms"]
    return table(head, rows)


def summary(cases):
    for case in cases:
        writers = "1 writer" if case["writers"] == 1 else f"{case['writers']:,} writers"
        yield [f"three nodes, {writers}", rate_and_tail(case["Outrigger"], RATE), ""]

"""Throughput and latency of three nodes, beside openraft."""

from statistics import median

from machine import build, pinned_version, report
from presentation import column, latencies, number, rate_and_tail, ratios, spread, table

PACKAGE = "benches/compare/groups"
ENGINES = {
    "outrigger": "Outrigger",
    "openraft": "openraft",
    "openraft-raft-log": "openraft with raft-log",
}
RATE = "writes_per_s"


def prepare():
    return build(PACKAGE)


def measure(program, directory, rounds):
    cases = []
    for case in report(program, "--engines", ",".join(ENGINES), "--writers=1,16,128,1024",
                       "--seconds=2", "--rounds", rounds, "--dir", directory):
        turns = {ENGINES[result["engine"]]: result["turns"] for result in case["engines"]}
        cases.append({"writers": case["writers"]} | turns)
    return {"beside": pinned_version(PACKAGE, "openraft"), "cases": cases}


def details(cases):
    rows = []
    for case in cases:
        ours = column(case["Outrigger"], RATE)
        for engine in ENGINES.values():
            rates = column(case[engine], RATE)
            is_ours = engine == "Outrigger"
            rows.append([f"{case['writers']:,}" if is_ours else "", engine, number(median(rates)),
                         *latencies(case[engine]), "" if is_ours else spread(ratios(ours, rates))])
    head = ["writers", "engine", "writes/s", "p50, ms", "p99, ms", "longest, ms", "our rate to it"]
    return table(head, rows)


def summary(cases):
    for case in cases:
        writers = "1 writer" if case["writers"] == 1 else f"{case['writers']:,} writers"
        ours, theirs = (rate_and_tail(case[engine], RATE) for engine in ("Outrigger", "openraft"))
        yield [f"three nodes, {writers}", ours, f"openraft: {theirs}"]

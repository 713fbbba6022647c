"""Groups and clusters that were killed in the middle of a restore, a rebuild or an expansion."""

import json
import re
import shutil

from archives import Archive
from cluster import Cluster
from expectations import expect, same, value
from group import Group
from kind import Kind
from lab import PATIENCE, Process

from kinds.groups import fill_with_snapshots, restoring_group


def has_fetched_some(data_dir):
    """Returns whether a rebuild has received a part of its new store."""
    files = (data_dir / "rebuilding").rglob("*")
    return any(it.is_file() and it.stat().st_size > 0 and "store" in str(it.parent) for it in files)


def require_rebuild(data_dir):
    expect((data_dir / "rebuild").exists(), "the rebuild has finished before it was killed")


def store_restoring_group(lab):
    """The node has the archive's snapshot, and waits for its log."""
    archive = Archive(lab).create()
    source = Group(lab, peers=[1], **archive.settings()).start(1).init()
    fill_with_snapshots(source)
    archive.take_snapshot()
    source.fill("c", 20)
    source.mark("end")
    source.stop()
    shutil.rmtree(source.dir)

    group = restoring_group(lab, "memory", archive, "end", init=True)
    with archive.stalled(0) as is_awaited:
        group.start(9)
        lab.until("the restore waits for the log", is_awaited)
        group.kill()

    expect(any(group.dir.rglob("restore-plan")), "the restore has not begun")
    return source.contents()


def check_restoring_group(lab, expected):
    archive = Archive(lab)
    with archive.only_read():
        group = restoring_group(lab, "memory", archive, "end").adopt(expected).start(9, init=True)
        group.compare()
        group.compare_sessions()
        group.fill("upgraded", 5)
        group.restart()
    return f"{len(expected['rows'])} rows"


def store_rebuilding_group(lab):
    """Node 3 has missed log that is recycled, and has fetched a part of a snapshot."""
    settings = {"slot_max_bytes": 1 << 20, "backup_bytes_per_second": 64 << 10}
    group = Group(lab, **settings).start(1, 2, 3).init()
    group.fill("a", 20)
    group.compare()
    group.nodes.pop(3).stop()

    for number in range(6):
        group.write(f"large{number}", value(f"large{number}", 500_000))
    fill_with_snapshots(group)
    fill_with_snapshots(group)

    group.start(3)
    lab.until("node 3 has a part of the snapshot", lambda: has_fetched_some(group.dir / "3"))
    group.kill()
    require_rebuild(group.dir / "3")
    return group.contents()


def check_rebuilding_group(lab, expected):
    Group(lab).adopt(expected).start(1, 2, 3).exercise()
    return f"{len(expected['rows'])} rows on 3 nodes"


def restore_command(cluster, archive):
    return ["backup", "restore", *archive.options(), "--to", "end", cluster.file, "-a"]


def store_restoring_cluster(lab):
    """Content 0 is restored, and content 1 waits for its log."""
    archive = Archive(lab).create()
    source = Cluster(lab, "source", 10, **archive.settings()).create(2)
    source.load("a", 1000)
    archive.take_snapshot()
    source.load("b", 200)
    source.mark("end")
    source.stop()
    shutil.rmtree(source.dir)

    cluster = Cluster(lab).describe(2).start_agents(1, 2)

    def is_half_done():
        return any(cluster.dir.glob("*/*/gpseg0/restore/complete")) and any(
            cluster.dir.glob("*/*/gpseg1/restore/store")
        )

    with archive.stalled(1) as is_awaited:
        words = [*restore_command(cluster, archive), "--timeout", PATIENCE]
        Process(lab, "restore", "outrigger", *words, env=cluster.environment())
        lab.until("the restore is half done", lambda: is_awaited() and is_half_done())
        cluster.kill()

    expect(not any(cluster.dir.glob("*/*/gpseg1/restore/complete")), "the restore has finished")
    return source.rows


def check_restoring_cluster(lab, rows):
    archive = Archive(lab)
    cluster = Cluster(lab).start_agents(1, 2)
    cluster.rows = dict(rows)
    with archive.only_read():
        cluster.run(*restore_command(cluster, archive))
        cluster.exercise()
    return f"{len(rows)} rows"


# The first primary of content 0.
REBUILT_INSTANCE = "cluster/h1/primary/gpseg0"


def store_rebuilding_cluster(lab):
    """A former primary is rebuilt by `recover --full`, and has a part of its new store."""
    cluster = Cluster(lab).create(2)
    cluster.load("a", 8000)
    cluster.kill_primary(0)
    cluster.load("b", 200)

    data_dir = lab.data / REBUILT_INSTANCE
    cluster.run("recover", "--full", "--max-rate", "400k", "--no-wait", "-a")
    lab.until("the rebuild has a part of the store", lambda: has_fetched_some(data_dir))
    cluster.kill()
    require_rebuild(data_dir)
    return cluster.rows


def check_rebuilding_cluster(lab, rows):
    cluster = Cluster(lab).start_agents(1, 2)
    cluster.rows = dict(rows)
    cluster.compare()

    cluster.recover()
    # The failover of content 0 makes the rebuilt replica serve.
    cluster.exercise()
    return f"{len(rows)} rows"


def count_rows(cluster, content):
    return int(cluster.run("kv", "count", "--direct", "--content", content))


def expansion(cluster):
    (operation,) = json.loads(cluster.retry("operations", "list", "--json"))["operations"]
    return operation


def store_expanding(lab):
    """Two contents become four. Some buckets have moved, and others are moving."""
    cluster = Cluster(lab, expand_rate_bytes=40_000).create(2)
    cluster.load("a", 3000)
    cluster.describe(4).start_agents(3, 4).run("expand", cluster.file, "--no-wait", "-a")

    moved = re.compile(r"moving rows: [1-9]")
    lab.until("a bucket has moved", lambda: moved.search(expansion(cluster)["step"] or ""))
    cluster.load("b", 100)
    expect(moved.search(expansion(cluster)["step"] or ""), "the expansion has finished")
    return cluster.rows


def check_expanding(lab, rows):
    cluster = Cluster(lab).start_agents(1, 2, 3, 4)
    cluster.rows = dict(rows)
    cluster.compare()

    cluster.retry("config", "--set", "expand_rate_bytes=0")
    cluster.retry("operations", "follow", expansion(cluster)["id"])
    counts = [count_rows(cluster, content) for content in range(4)]
    expect(min(counts) > len(rows) // 5, f"the contents have {counts} rows")
    same("the sum of the contents' rows", sum(counts), len(rows))

    cluster.exercise()
    return f"{len(rows)} rows on 4 contents"


KINDS = [
    Kind("cluster-expanding", 25, store_expanding, check_expanding),
    Kind(
        "cluster-rebuilding",
        26,
        store_rebuilding_cluster,
        check_rebuilding_cluster,
        rebuilt=(REBUILT_INSTANCE,),
    ),
    Kind("cluster-restoring", 27, store_restoring_cluster, check_restoring_cluster),
    Kind(
        "group-rebuilding",
        15,
        store_rebuilding_group,
        check_rebuilding_group,
        rebuilt=("group/3",),
    ),
    Kind("group-restoring", 16, store_restoring_group, check_restoring_group),
]

"""Key-value clusters, with their archives, contexts, certificates and second sites."""

import json
import re

import archives
import certificates
from archives import Archive
from cluster import Cluster
from expectations import expect, parse_rows, same
from kind import Kind


def contains(found, wanted):
    """Returns whether JSON has all that is wanted. A later release may add keys."""
    if isinstance(wanted, dict):
        return all(key in found and contains(found[key], it) for key, it in wanted.items())
    if isinstance(wanted, list):
        return len(found) == len(wanted) and all(map(contains, found, wanted))
    return found == wanted


def with_tls(lab):
    return Cluster(lab, tls=lab.data / "tls")


def store_tls(lab):
    """Certificates, one of them revoked; a context, a changed setting, a switchover and a token."""
    cluster = with_tls(lab).describe(3)
    parties = ["--operator", "admin", "--operator", "revoked", "--reader", "reports"]
    lab.run("outrigger", "cert", cluster.tls, "--cluster", cluster.file, *parties)
    lab.run("outrigger", "cert", cluster.tls, "--revoke", "operator-revoked")
    certificates.prolong_all(cluster.tls)

    cluster.create(3, "--tls", cluster.tls / "operator-admin").load("a", 6000)
    cluster.run("config", "--set", "short_outage=77s")
    cluster.run("switchover", "--content", 1, "-a")
    cluster.healthy().load("b", 200)
    token = json.loads(cluster.run("kv", "put", "last", "row", "--json"))["token"]

    expected = {
        "rows": cluster.rows | {"last": "row"},
        "token": token,
        "catalog": cluster.catalog(),
        "history": history(cluster),
        "contexts": contexts(cluster),
    }
    cluster.stop()
    return expected


def contexts(cluster):
    return json.loads(cluster.run("context", "list", "--json"))


def history(cluster):
    return json.loads(cluster.run("catalog", "gp_configuration_history", "--json"))


def check_dumps(lab, expected):
    for role in "pm":
        directories = [it[-1] for it in expected["catalog"] if it[1] >= 0 and it[2] == role]
        dump = "".join(lab.run("outrigger", "store", "dump", it) for it in directories)
        same("`store dump`", parse_rows(dump), expected["rows"])


def check_certificates(cluster):
    def read_as(party):
        return cluster.retry("kv", "get", "last", "--tls", cluster.tls / party).strip()

    same("a reader's row", read_as("reader-reports"), "row")

    cluster.lab.run("outrigger", "cert", cluster.tls, "--client", "new")
    same("a new client's row", read_as("client-new"), "row")

    words = ["kv", "get", "last", "--tls", cluster.tls / "operator-revoked", "--timeout", 2]
    revoked = cluster.execute(*words)
    expect(revoked.returncode != 0, "a revoked certificate is accepted")


def check_tls(lab, expected):
    cluster = with_tls(lab)
    cluster.rows = dict(expected["rows"])
    found = contexts(cluster)
    expect(contains(found, expected["contexts"]), f"the contexts have changed: {found}")
    check_dumps(lab, expected)

    cluster.start(1, 2, 3)
    same("the catalog", cluster.catalog(), expected["catalog"])
    found = history(cluster)
    for event in expected["history"]:
        expect(any(contains(it, event) for it in found), f"the history lacks {event}")
    expect(re.search(r"short_outage\s+(77s|1m 17s)", cluster.run("config")), "a setting is lost")
    token = f"token={expected['token']}"
    same("a read with a token", cluster.retry("kv", "get", "last", "--read", token).strip(), "row")
    check_certificates(cluster)

    # The standby has its own copy of the catalog.
    cluster.retry("switchover", "--content=-1", "-a")
    cluster.exercise()
    same("the catalog", cluster.catalog(), expected["catalog"])
    return f"{len(expected['rows'])} rows, the catalog, its history, a context and certificates"


def store_with_archive(lab):
    """An encrypted archive that spans an expansion, and rows that were exported from it."""
    archive = Archive(lab, is_encrypted=True).create()
    cluster = Cluster(lab, compress="on", **archive.settings()).create(2)
    cluster.load("a", 600)
    cluster.mark("middle")
    targets = {"middle": dict(cluster.rows)}

    archive.take_snapshot()
    cluster.describe(4).start_agents(3, 4).run("expand", cluster.file, "-a")
    cluster.healthy().load("b", 200)
    targets[archives.now()] = dict(cluster.rows)
    # This separates the next write from that time by an upload.
    cluster.mark("after-the-time")

    cluster.load("c", 200)
    cluster.mark("end")
    cluster.stop()
    (lab.data / "export.tsv").write_text(archive.backup("export"))
    return targets | {"latest": cluster.rows}


def check_exports(archive, targets):
    with archive.only_read():
        expect("middle" in archive.backup("list"), "`backup list` lacks the restore point")
        archive.backup("verify", "--deep")
        for target, rows in targets.items():
            same(
                f"the export of {target}",
                parse_rows(archive.backup("export", "--to", target)),
                rows,
            )


def restore(lab, archive, target, rows, segments_per_host):
    """Returns a new cluster of two hosts, which was restored from an archive."""
    cluster = Cluster(lab, f"restored-{target}", 10, segments_per_host=segments_per_host)
    cluster.rows = dict(rows)
    with archive.only_read():
        cluster.describe(2).start_agents(1, 2)
        cluster.run("backup", "restore", *archive.options(), "--to", target, cluster.file, "-a")
        cluster.healthy().compare()
    return cluster


def check_with_archive(lab, targets):
    archive = Archive(lab, is_encrypted=True)
    check_exports(archive, targets)

    cluster = Cluster(lab)
    cluster.rows = dict(targets["latest"])
    with archive.only_extended():
        cluster.start(1, 2, 3, 4).exercise()
        cluster.mark("upgraded")
        cluster.stop()

    # `end` names the state that was the latest before the upgrade.
    targets["end"] = targets.pop("latest")
    check_exports(archive, targets | {"upgraded": cluster.rows})
    restore(lab, archive, "upgraded", cluster.rows, segments_per_host=2).kill()

    restored = restore(lab, archive, "middle", targets["middle"], segments_per_host=1)
    restored.retry("kv", "load", lab.data / "export.tsv")
    same("the rows after loading the export", restored.scan(), targets["end"])
    return f"{len(targets['end'])} rows; exported and restored before and after the upgrade"


def store_killed(lab):
    """All processes are killed at once, while one mirror is marked as down."""
    cluster = Cluster(lab).create(2)
    cluster.load("a", 3000)
    cluster.kill_primary(1)
    cluster.load("b", 200)
    return {"rows": cluster.rows, "catalog": cluster.catalog()}


def check_killed(lab, expected):
    cluster = Cluster(lab).start_agents(1, 2)
    cluster.rows = dict(expected["rows"])
    cluster.compare()
    same("the catalog", cluster.catalog(), expected["catalog"])

    cluster.recover()
    cluster.exercise()
    return f"{len(expected['rows'])} rows; a failed replica is recovered"


# A forced recovery writes a new catalog, so this replica of the old one cannot catch up.
LOST_COORDINATOR = "cluster/h1/coordinator"


def store_forced(lab):
    """Host 1, with the coordinator, was lost. Its directories are still of the old generation."""
    cluster = Cluster(lab).create(2)
    cluster.load("a", 500)
    cluster.compare_replicas()
    cluster.kill()

    cluster.start_agents(2).run("standby", "activate", "--lost", "h1", "-a")
    cluster.load("b", 200)
    cluster.compare()
    return {"rows": cluster.rows, "catalog": cluster.catalog()}


def check_forced(lab, expected):
    # A host with the only vote starts nothing by itself while another host is silent.
    cluster = Cluster(lab).start_agents(2)
    cluster.execute("start")
    cluster.rows = dict(expected["rows"])
    cluster.compare()
    same("the catalog", cluster.catalog(), expected["catalog"])

    cluster.start_agents(1).recover()
    cluster.exercise()
    return f"{len(expected['rows'])} rows; the lost host rejoins"


def store_copied(lab):
    """Copies of the machines have become a cluster of their own, at other addresses."""
    original = Cluster(lab, offset=10).create(2)
    original.load("a", 300)
    original.stop()

    cluster = Cluster(lab).describe(2).start_agents(1, 2)
    cluster.rows = original.rows
    cluster.run("start", "--new-id", "--cluster", cluster.file, "-a")
    cluster.run("context", "save", "copy", "--cluster", cluster.file)
    cluster.healthy().load("b", 100)
    cluster.stop()
    return cluster.rows


def check_copied(lab, rows):
    cluster = Cluster(lab).start(1, 2)
    cluster.rows = dict(rows)
    cluster.exercise()
    return f"{len(rows)} rows"


def wait_for_rows(site, rows):
    site.rows = dict(rows)
    site.lab.retry("the second site has caught up", site.compare)


def store_sites(lab):
    """The second site is killed, and lacks the last rows of its source."""
    archive = Archive(lab).create()
    source = Cluster(lab, **archive.settings()).create(2)
    source.load("a", 1000)
    source.mark("followed")

    site = Cluster(lab, "site", 10, follow=archive.url).create(2)
    source.load("b", 200)
    wait_for_rows(site, source.rows)
    source.stop()
    site.kill()

    source.start(1, 2).load("c", 200)
    source.stop()
    return source.rows


def check_sites(lab, rows):
    archive = Archive(lab)
    with archive.only_read():
        site = Cluster(lab, "site", 10).start_agents(1, 2)
        wait_for_rows(site, rows)
        put = site.execute("kv", "put", "no", "row")
        expect(put.returncode != 0, "the second site accepts a write")

    with archive.only_extended():
        source = Cluster(lab).start(1, 2)
        source.rows = dict(rows)
        source.load("source", 50)
        wait_for_rows(site, source.rows)
        source.stop()

    with archive.only_read():
        site.retry("backup", "promote-site", "-a")
        site.exercise()
    return f"{len(rows)} rows; the site follows its upgraded source, and is promoted"


KINDS = [
    Kind("cluster-archive", 20, store_with_archive, check_with_archive),
    Kind("second-site", 21, store_sites, check_sites),
    Kind("cluster-tls", 22, store_tls, check_tls),
    Kind("cluster-killed", 23, store_killed, check_killed),
    Kind("cluster-copied", 29, store_copied, check_copied),
    Kind("cluster-forced", 24, store_forced, check_forced, rebuilt=(LOST_COORDINATOR,)),
]

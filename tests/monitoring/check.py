"""Watches a cluster through its failures with Prometheus, a browser and `outrigger top`.

    python3 -B tests/monitoring/check.py PROGRAM [DIRECTORY_FOR_SCREENSHOTS]

Needs Debian's packages prometheus, chromium-driver, tmux and openssl.
"""

import json
import os
import re
import signal
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from harness import REPOSITORY
from programs import (HOSTS, Phone, Prometheus, Terminal, cleanup, fetch, renew_page_certificate,
                      run, start, start_cluster, until, url)

OUTRIGGER, *SCREENSHOTS = (Path(path).resolve() for path in sys.argv[1:])
RULES = (REPOSITORY / "deploy/prometheus/alerts.yml").read_text()
RULE_TESTS = REPOSITORY / "tests/monitoring/alerts_test.yml"
PROCESSES = [(host, port) for host in HOSTS for port in (6000, 7070, 8000)]
PROCESSES += [("sdw1", 7000), ("sdw2", 7000)]
PRIMARY_OF_CONTENT_2 = '.host:has(.primary[data-content="2"]) h3'
triggered = set(re.findall(r'alertname="(\w+)"', RULE_TESTS.read_text()))


def shows(promise, look, pattern):
    until(promise, look, lambda text: re.search(pattern, text))


def alerts(*names):
    names = {f"Outrigger{name}" for name in names}
    until(f"Prometheus raises {', '.join(sorted(names))}", prometheus.alerts, names.issubset)
    triggered.update(names)


def health(host, port):
    return "%d %s" % fetch(url(host, port, "/health"))


def check_layout(name):
    assert phone.evaluate("document.documentElement.scrollWidth") == Phone.WIDTH, "too wide"
    for directory in SCREENSHOTS:
        (directory / f"{name}.png").write_bytes(phone.screenshot())
        (directory / f"{name}.txt").write_text(top.text())


def a_healthy_cluster_under_load():
    load = start("load", OUTRIGGER, "kv", "load", REPOSITORY / "crates/server/data/airports.csv",
                 "--key", "faa", "--rate", "10")
    until("Prometheus finds every process, and each is healthy",
          lambda: prometheus.query("outrigger_healthy == 1"), lambda up: len(up) == len(PROCESSES))
    for host, port in PROCESSES:
        run("promtool", "check", "metrics", input=fetch(url(host, port, "/metrics"))[1])
    described = (REPOSITORY / "crates/server/src/cli/monitoring/metrics.txt").read_text()
    # This cluster has no `outrigger-pg`, so tests/postgresql/corners.py looks for those metrics.
    queries = set(re.findall(r"\b(?:outrigger(?!_pg_)|process)_\w+", described + RULES))
    queries.add("rate(outrigger_replica_requests_total[1m]) > 0")
    for panel in json.loads((REPOSITORY / "deploy/grafana/outrigger.json").read_text())["panels"]:
        queries.update(target["expr"].replace("$job", "outrigger").replace("$__rate_interval", "1m")
                       for target in panel["targets"])
    until("every metric and every panel of the dashboard has data",
          lambda: [query for query in queries if not prometheus.query(query)], lambda it: not it)
    # Other programs use the same disk.
    until("no alert is raised", prometheus.alerts, {"OutriggerDiskFillsUp"}.issuperset)
    shows("top shows the name, latency, disks, archive and history", top.text,
          r"(?s)monitored is healthy.*us per commit.*iB +coordinator.*Newest restorable.*Event")
    shows("so does the page", lambda: phone.text("body"),
          r"(?s)monitored is healthy.*iB free.*latency\s+\d.*Verified\s+\d.*the cluster is up")
    assert phone.evaluate("document.title").startswith("monitored")
    assert "FTS" not in phone.evaluate("document.body.textContent")
    assert phone.text(PRIMARY_OF_CONTENT_2) == "sdw3"
    assert phone.text('.primary[data-content="2"]') == "#2"
    points = "document.querySelector('#commits_per_second .line')?.getAttribute('d').split('L')"
    until("the graphs grow", lambda: len(phone.evaluate(points)) > 10)
    phone.ask("/url", {"url": url("sdw1", 7000, "/")})
    assert len(until("a new page has graphs", lambda: phone.evaluate(points))) > 10, "no past"
    assert json.loads(run(OUTRIGGER, "top", "--json", "--interval", "0.1"))["level"] == "ok"
    # The browser logs errors of the script, and each attempt to load something from outside.
    errors = [it for it in phone.ask("/se/log", {"type": "browser"}) if it["level"] == "SEVERE"]
    assert not errors, errors
    check_layout("healthy")
    load.kill_family()


def names_are_hostile():
    name = "<img src=x>" + "w" * 60
    status = json.loads(fetch(url("sdw1", 7000, "/status.json"))[1].replace("sdw3", name))
    status["cluster"].update(name=name, verdict=name, operations=[
        {"id": 1, "title": name, "step": name, "percent": 40, "administrator": name}])
    phone.evaluate(f"void (window.fetch = async () => Response.json({json.dumps(status)}))")
    shows("the page shows operations", lambda: phone.text("#operations"), r"(?is)<img.*40%")
    assert phone.evaluate("document.images.length") == 0, "a name has become markup"
    check_layout("hostile")
    phone.ask("/url", {"url": url("sdw2", 7000, "/")})
    shows("the standby links to the coordinator", lambda: phone.text("header a"), HOSTS["sdw1"])
    phone.ask("/url", {"url": url("sdw1", 7000, "/")})


def a_certificate_ends_soon():
    run(OUTRIGGER, "cert", "tls", "--host", "sdw3", "--days", "29")
    alerts("CertificateEnds")
    run(OUTRIGGER, "cert", "tls", "--host", "sdw3", "--days", "31")
    until("a renewal ends the alert", lambda: "OutriggerCertificateEnds" not in prometheus.alerts())


def a_host_lacks_a_revocation():
    run(OUTRIGGER, "cert", "tls", "--client", "lost")
    run(OUTRIGGER, "cert", "tls", "--revoke", "client-lost")
    Path("tls/host-sdw3/revoked.pem").unlink()
    alerts("RevocationListsDiffer")
    run(OUTRIGGER, "cert", "tls", "--revoke", "client-lost")
    until("the new list ends the alert",
          lambda: "OutriggerRevocationListsDiffer" not in prometheus.alerts())


def a_primary_dies_and_cannot_start():
    data = Path("sdw3/primary")
    away = data.rename("sdw3/away")
    os.kill(int(Path("sdw3/agent/instances/4.pid").read_text().split()[0]), signal.SIGKILL)
    shows("the agent is unhealthy", lambda: health("sdw3", 7070), "503 .*dbid 4")
    shows("the page follows by itself", lambda: phone.text(PRIMARY_OF_CONTENT_2), "sdw1")
    shows("top follows", top.text, r"(?s)needs attention.*\n#2 +sdw1 .*single copy")
    shows("the page says since when, and what to type", lambda: phone.text("#problems"),
          r"(?s)content 2 has only one copy.*Since\s+\d.*outrigger recover")
    alerts("ReplicaOut", "PrimaryChanged", "RolesSwitched", "ProcessUnhealthy")
    check_layout("failover")
    away.rename(data)
    shows("the old primary is unhealthy", lambda: health("sdw3", 6000), "503 .*not in sync")
    run(OUTRIGGER, "recover", "-a")
    shows("it is healthy after `recover`", lambda: health("sdw3", 6000), "200 ok")


def the_coordinators_host_is_lost():
    agents["sdw1"].kill_family()
    shows("the page says that it is outdated", lambda: phone.text("h1"), "does not answer")
    shows("top says so too", top.text, "No coordinator answers")
    shows("the standby is unhealthy", lambda: health("sdw2", 7000), "503 .*not hear")
    alerts("NoCoordinator")
    check_layout("outdated")
    phone.ask("/url", {"url": url("sdw2", 7000, "/")})
    shows("the standby's page shows the outage, and the command", lambda: phone.text("body"),
          f"(?s)coordinator does not answer.*standby activate --standby {HOSTS['sdw2']}:7000")
    check_layout("standby")
    run(OUTRIGGER, "activate-standby", "--standby", f"{HOSTS['sdw2']}:7000", "-a")
    shows("its page becomes the coordinator's", lambda: phone.text("#hosts"), "no answer")
    shows("top finds the new coordinator", top.text, r"sdw2 +connected.*coordinator")
    alerts("HostDown", "VoteMissing")


def a_second_host_is_lost():
    agents["sdw3"].kill_family()
    alerts("ContentUnavailable", "NoMajority")
    check_layout("unavailable")


with cleanup:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.chdir(cleanup.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
    os.environ["TMPDIR"] = os.getcwd()
    run("promtool", "test", "rules", RULE_TESTS)
    agents = start_cluster(OUTRIGGER)
    renew_page_certificate()
    shows("a new certificate needs no restart", lambda: health("sdw1", 7000), "200 ok")
    prometheus, phone = Prometheus(), Phone()
    phone.ask("/url", {"url": url("sdw1", 7000, "/")})
    top = Terminal(f"a=$(stty -g); '{OUTRIGGER}' top && [ $a = $(stty -g) ] && echo restored; cat")
    a_healthy_cluster_under_load()
    names_are_hostile()
    a_certificate_ends_soon()
    a_host_lacks_a_revocation()
    a_primary_dies_and_cannot_start()
    the_coordinators_host_is_lost()
    a_second_host_is_lost()
    top.tmux("send-keys", "q")
    shows("top restores the terminal", top.text, r"^restored\s*$")
    assert triggered == set(re.findall(r"alert: (\w+)", RULES)), "an alert has no test"

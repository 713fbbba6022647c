"""The programs of check.py: a cluster with TLS, Prometheus, a browser and a terminal."""

import base64
import contextlib
import json
import os
import shutil
import socket
import ssl
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import harness
from harness import REPOSITORY, Process, browser, eventually

HOSTS = {f"sdw{n}": f"127.77.{os.getpid() % 250}.{n}" for n in (1, 2, 3)}
AUTHORITY = "pages-authority.pem"
cleanup = contextlib.ExitStack()


def run(*command, **options):
    return harness.run(command, **options)


def start(name, *command):
    process = Process(command, f"{name}.log")
    cleanup.callback(process.kill_family)
    return process


def until(promise, look, is_right=bool):
    """Waits for a promise of the check while servers may be starting, and reports it."""
    seen = eventually(promise, look, is_right, tolerate=(OSError, json.JSONDecodeError))
    print(f"ok: {promise}", flush=True)
    return seen


def fetch(url, body=None):
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=AUTHORITY))
    try:
        response = browser(tls).open(url, body and json.dumps(body).encode(), timeout=90)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def url(host, port, path):
    return f"https://{HOSTS[host]}:{port + 10000}{path}"


def renew_page_certificate():
    names = ",".join(f"IP:{address}" for address in HOSTS.values())
    run(*"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(),
        "-subj", "/CN=pages", "-addext", f"subjectAltName={names}", "-keyout", "key.pem",
        "-out", AUTHORITY)
    Path("pages.pem").touch(mode=0o600)
    Path("pages.pem").write_text(Path(AUTHORITY).read_text() + Path("key.pem").read_text())


def start_cluster(outrigger):
    """Creates a cluster in the working directory, and returns its agents."""
    here = Path.cwd()
    Path("cluster.toml").write_text(f"""
        name = "monitored"
        segments_per_host = 1
        segment_bytes = 1048576
        archive = "file://{here}/archive"
        coordinator = {{ host = "sdw1", data_dir = "{here}/sdw1/coordinator" }}
        standby = {{ host = "sdw2", data_dir = "{here}/sdw2/standby" }}
        data_dirs = ["{here}/{{host}}/primary"]
        mirror_data_dirs = ["{here}/{{host}}/mirror"]
        # A busy machine must not cause a failover.
        fts_probe_timeout = "10000ms"
        fts_mark_mirror_down_grace_period = "10000ms"
        disk_probe_timeout = "30000ms"
    """ + "".join(f'[[host]]\nname = "{host}"\naddresses = ["{at}"]\nagent = "{at}:7070"\n'
                  for host, at in HOSTS.items()))
    run(outrigger, "cert", "tls", "--cluster", "cluster.toml", "--operator", "ann")
    renew_page_certificate()
    os.environ["OUTRIGGER_TLS"] = f"{here}/tls/operator-ann"
    os.environ["OUTRIGGER_COORDINATOR"] = f"{HOSTS['sdw1']}:7000,{HOSTS['sdw2']}:7000"
    os.environ["XDG_CONFIG_HOME"] = os.getcwd()
    agents = {}
    for host, address in HOSTS.items():
        Path(f"{host}.toml").write_text(f"""
            data_dir = "{here}/{host}/agent"
            listen = "{address}:7070"
            tls = "tls/host-{host}"
            metrics_port_offset = 10000
            metrics_tls = "pages.pem"
        """)
        agents[host] = start(host, outrigger, "agent", "--config", f"{host}.toml",
                             "--die-with", str(os.getpid()))
    until("new agents are healthy",
          lambda: all(fetch(url(host, 7070, "/health"))[0] == 200 for host in HOSTS))
    run(outrigger, "init", "cluster.toml", "-a")
    return agents


class Prometheus:
    """Prometheus with the shipped files, at a faster pace."""

    def __init__(self):
        config = (REPOSITORY / "deploy/prometheus/prometheus.yml").read_text().replace("15s", "1s")
        for host, address in HOSTS.items():
            config = config.replace(host, address)
        Path("prometheus.yml").write_text(config)
        shutil.copy(REPOSITORY / "deploy/prometheus/alerts.yml", ".")
        self.address = f"127.0.0.1:{free_port()}"
        start("prometheus", "prometheus", "--config.file=prometheus.yml",
              "--storage.tsdb.path=series", f"--web.listen-address={self.address}")

    def ask(self, path):
        return json.loads(fetch(f"http://{self.address}/api/v1/{path}")[1])["data"]

    def query(self, expression):
        return self.ask(f"query?query={urllib.parse.quote(expression)}")["result"]

    def alerts(self):
        """Returns the alerts whose condition holds, also those that wait for their `for`."""
        return {alert["labels"]["alertname"] for alert in self.ask("alerts")["alerts"]}


class Phone:
    """Chromium with the screen of a small phone."""

    WIDTH = 360

    def __init__(self):
        port = free_port()
        start("chromedriver", "chromedriver", f"--port={port}")
        self.base = f"http://127.0.0.1:{port}"
        until("chromedriver runs", lambda: self.ask("/status")["ready"])
        flags = ["headless", "disable-gpu", "disable-quic", "disable-background-networking",
                 "disable-component-update", "no-proxy-server", f"user-data-dir={Path.cwd()}/phone"]
        options = {"args": flags + ["no-sandbox"] * (os.geteuid() == 0),
                   "mobileEmulation": {"deviceMetrics": {"width": self.WIDTH, "height": 1600}}}
        wanted = {"alwaysMatch": {"acceptInsecureCerts": True, "goog:chromeOptions": options}}
        self.base += "/session/" + self.ask("/session", {"capabilities": wanted})["sessionId"]

    def ask(self, path, body=None):
        status, text = fetch(self.base + path, body)
        assert status == 200, text
        return json.loads(text)["value"]

    def evaluate(self, expression):
        return self.ask("/execute/sync", {"script": f"return {expression}", "args": []})

    def text(self, selector):
        return self.evaluate(f"document.querySelector('{selector}')?.innerText ?? ''")

    def screenshot(self):
        return base64.b64decode(self.ask("/screenshot"))


class Terminal:
    """A command in a tmux server of its own."""

    def __init__(self, command):
        self.tmux("new-session", "-d", "-x", "100", "-y", "40", "sh", "-c", command)
        cleanup.callback(self.tmux, "kill-server")

    def tmux(self, *arguments):
        return run("tmux", "-f", "/dev/null", "-S", f"{Path.cwd()}/tmux", *arguments)

    def text(self):
        return self.tmux("capture-pane", "-p")

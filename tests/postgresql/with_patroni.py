"""Two members of an unchanged Patroni, with the settings of the guide. `patroni`, `patronictl` and
`etcd` have to be in PATH."""

import json
import os
import re
import signal
from pathlib import Path

import yaml

from failovers import assert_complete
from lab import PGBIN, PORT, REPOSITORY, Group, Party, Server, Writers, main, run, until

SHARED, LOCAL = re.findall("```yaml\n(.*?)```", (REPOSITORY / "docs/operating/postgresql.md").read_text(), re.S)


def start_member(server, etcd, options):
    login = {"username": "postgres", "password": "secret"}
    hook = yaml.safe_load(LOCAL)["postgresql"]["pre_promote"]
    hook = re.sub("--standby '.*'", f"--config node0.toml --standby host={server.host}", hook)
    Path(f"{server.name}.yml").write_text(json.dumps({
        "scope": "lab", "name": server.name, "etcd3": {"host": f"{etcd.host}:22379"},
        "watchdog": {"mode": "off"},
        "restapi": {"listen": f"{server.host}:28008", "connect_address": f"{server.host}:28008"},
        "bootstrap": {"initdb": ["data-checksums", "no-sync"], "dcs": {
            "ttl": 20, "loop_wait": 1, "retry_timeout": 8, "postgresql": {"use_pg_rewind": True}}},
        "postgresql": {
            "listen": f"{server.host}:{PORT}", "connect_address": f"{server.host}:{PORT}",
            "data_dir": os.path.abspath(server.name), "bin_dir": str(PGBIN),
            "pgpass": os.path.abspath(f"{server.name}.pass"),
            "authentication": {"superuser": login, "replication": login},
            "parameters": {"unix_socket_directories": ""}, "basebackup": [{"checkpoint": "fast"}],
            "pg_hba": ["host all,replication all 127.0.0.0/8 scram-sha-256"],
            "pre_promote": f"{hook} {options}"}}))
    # PostgreSQL detaches from Patroni, and has to stay a descendant to be killed with it.
    adopt = "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1); os.spawnvp(1, 'patroni', sys.argv)"
    server.spawn(f'/usr/bin/python3 -c "{adopt}; list(iter(os.wait, 0))" {server.name}.yml')
    until(lambda: server.sql("select true"), what="Patroni has started the server")


def protected(size, names, options):
    a, b, etcd = Server("a"), Server("b"), Party("etcd")
    url = f"http://{etcd.host}:22379"
    etcd.spawn(f"etcd --listen-client-urls {url} --advertise-client-urls {url} "
               f"--listen-peer-urls http://{etcd.host}:22380")
    for server in a, b:
        start_member(server, etcd, options)
    a.sql("create table t (n bigint); create role outrigger login replication password 'secret'")
    group = Group([a, b], size)
    Path("shared.yml").write_text(SHARED.replace("ANY 1 (outrigger)", names))
    run("patronictl -c a.yml edit-config --apply shared.yml --force -q")
    group.shows("protected", 0)
    group.take_over(b, f"--check {options}")
    group.shows("protected", 0)
    return group, a, b, etcd


def fail_over_and_switch_back(size, names, options=""):
    group, a, b, etcd = protected(size, names, options)
    writers, node = Writers(a).commit(), group.primary()
    sender = until(lambda: a.sql("select pid from pg_stat_replication where application_name = 'b'"),
                   what="the standby streams")
    os.kill(sender, signal.SIGSTOP)
    a.write_alone(5_000_000)
    assert writers.commit(500).lost(b), "the standby does not lag"
    a.kill()
    if size > 1:
        node.kill()
    until(lambda: not b.sql("select pg_is_in_recovery()"), what="b is promoted")
    assert_complete(b, writers)

    if size > 1:
        node.start()
    start_member(a, etcd, options)
    a.replays(b.position())
    group.shows("protected", 0)
    later = Writers(b).commit()
    until(lambda: "Success" in run("patronictl -c a.yml switchover --candidate a --force", None),
          what="the switchover succeeds")
    until(lambda: not a.sql("select pg_is_in_recovery()"), what="a is promoted")
    assert_complete(a, writers, later)
    group.shows("protected", 0)


def patroni_loses_nothing_with_three_nodes():
    fail_over_and_switch_back(3, "ANY 1 (outrigger)")


def patroni_loses_nothing_with_one_node():
    fail_over_and_switch_back(1, "ANY 1 (a, b, outrigger)", "--synchronous-standby")


def the_old_primary_can_return_after_a_promotion_has_failed():
    # The hook of b fences the primary, and then fails.
    hook = Path("failing/outrigger-pg")
    hook.parent.mkdir()
    hook.write_text('#!/bin/sh\n$HOME/outrigger-pg "$@" || exit\n[ "$1 $5" != "$(cat $HOME/fails)" ]\n')
    hook.chmod(0o755)
    os.environ["PATH"] = f"{hook.parent.absolute()}:{os.environ['PATH']}"
    Path("fails").touch()
    group, a, b, etcd = protected(1, "ANY 1 (outrigger)", "")
    Path("fails").write_text(f"take-over host={b.host}")
    writers = Writers(a).commit()
    a.kill()
    until(lambda: group.state()["log"]["is_fenced"], what="the primary is fenced")
    start_member(a, etcd, "")
    until(lambda: not a.sql("select pg_is_in_recovery()"), what="a is the primary again")
    assert_complete(a, writers)
    b.replays(a.position())


main([patroni_loses_nothing_with_three_nodes, patroni_loses_nothing_with_one_node,
      the_old_primary_can_return_after_a_promotion_has_failed])

"""Which node is the group's primary, which server gets the clients, and the early warnings."""

import signal
import time
import urllib.error
from pathlib import Path

import psycopg2
from psycopg2.extras import PhysicalReplicationConnection

from corners import ARCHIVE, working_archive
from failovers import assert_complete, protected
from lab import PORT, REPOSITORY, Server, Writers, main, run, until
from harness import browser  # lab.py has put it on the path


def with_own_passwords(group):
    """Gives each node a password file, and a variable NODE for its `archive_command`."""
    group.kill()
    for node in group.nodes:
        set_password(node, "secret")
        node.spawn(f"env -u PGPASSWORD PGPASSFILE={node.name}.pass NODE={node.name} "
                   f"outrigger-pg serve --config {node.name}.toml")


def set_password(node, password):
    run(f"umask 77; echo '*:*:*:outrigger:{password}' >new.pass; mv new.pass {node.name}.pass")


def claims(*nodes):
    return sum(node.log().count("switching over to this node") for node in nodes)


def a_node_with_an_old_password_loses_the_role():
    group, a = protected(1, takeover="2s")
    with_own_passwords(group)
    set_password(sick := group.primary(), "old")
    a.stop()
    Writers(a.start()).commit(5).stop()
    group.shows(f"from node {sick.address}: password authentication failed")


def init_names_a_failed_login_while_it_still_waits():
    group, a = protected(1, size=1)
    with_own_passwords(group)
    run("chmod 644 node0.pass")
    a.stop()
    a.start()
    group.shows("run chmod 600 on it")

    # The command can succeed only if its advice is followed before it gives up.
    output = run("""outrigger-pg --config node0.toml init | while read -r line; do
        echo "$line"
        case $line in *"run chmod 600"*) chmod 600 node0.pass; esac
    done""")
    assert "ready for synchronous_standby_names" in output, output


def one_node_that_can_log_in_keeps_the_guarantee_in_force():
    group, a, b = protected(takeover="2s")
    with_own_passwords(group)
    for node in set(group.nodes) - {group.primary()}:
        set_password(node, "old")
    a.stop()
    writers = Writers(a.start()).commit()
    until(lambda: a.log().count("password authentication failed") > 20, what="the two have retried")
    a.kill()
    group.take_over(b.follow())
    assert_complete(b, writers)


def the_role_stays_while_no_node_could_do_better():
    group, a = protected(1, takeover="2s")
    with_own_passwords(group)
    group.ask("fence")
    set_password(group.primary(), "old")
    before = claims(*group.nodes)
    # The node is refused about twice a second, so this outlasts the pause of every mirror.
    until(lambda: a.log().count("password authentication failed") > 40, what="the node has retried")
    assert claims(*group.nodes) == before
    assert "no primary is found" not in group.shows("the server is fenced")
    group.ask("unfence")
    Writers(a).commit()


def the_role_goes_round_until_a_node_can_archive():
    run("mkdir archive")
    group, a = protected(1, takeover="2s", archive_command=f"test -e $NODE.works && ({ARCHIVE})")
    with_own_passwords(group)
    writers = Writers(a).commit()
    first = group.primary()
    name = a.sql("select pg_walfile_name(pg_switch_wal())")
    second = until(lambda: (it := group.primary()) != first and it, what="the role has moved")
    writers.commit()
    [third] = set(group.nodes) - {first, second}
    run(f"touch {third.name}.works")
    until(Path("archive", name).exists, what="the segment is archived")
    group.shows("protected", 0)
    writers.commit()


def the_stream_gets_the_last_free_walsender():
    group, a = protected(1, takeover="2s", archive_command=working_archive())
    group.kill()
    until(lambda: not a.sql("select count(*) from pg_stat_replication"), what="all are free")
    others = [psycopg2.connect(host=a.host, connection_factory=PhysicalReplicationConnection)
              for _ in range(int(a.sql("show max_wal_senders")) - 1)]
    group.restart()
    group.ask("fence")
    group.shows("the server is fenced")
    group.ask("unfence")
    Writers(a).commit()
    assert "max_wal_senders" in group.shows("cannot log in to check it")
    others.clear()
    group.shows("protected", 0)


def answer(node, server):
    try:
        return browser().open(f"http://{node.host}:27402/primary/{server.host}:{PORT}").status
    except urllib.error.HTTPError as error:
        return error.code


def no_node_names_a_fenced_server_as_the_primary():
    group, a, b = protected()

    def all_answer(*codes):
        until(lambda: all((answer(it, a), answer(it, b)) == codes for it in group.nodes),
              what=f"all nodes answer {codes}")

    all_answer(200, 409)
    late = group.mirror()
    late.signal(signal.SIGSTOP)
    group.ask("fence")
    late.signal(signal.SIGCONT)
    assert answer(late, a) != 200
    all_answer(409, 409)
    group.take_over(b.follow())
    all_answer(409, 200)
    for node in set(group.nodes) - {late}:
        node.kill()
    assert answer(late, b) == 503


def haproxy(group, *servers):
    """Runs the packaged configuration with our addresses. Clients use the result as a server."""
    proxy = Server("haproxy")
    text = (REPOSITORY / "deploy/outrigger-pg-haproxy.cfg").read_text()
    text = text.replace(":5000", f"{proxy.host}:{PORT}").replace("127.0.0.1", proxy.host)
    for number, server in enumerate(servers, 1):
        text = text.replace(f"db{number}:5432", f"{server.host}:{PORT}")
    for number, node in enumerate(group.nodes, 1):
        text = text.replace(f"db{number}:7402", f"{node.host}:27402")
    Path("haproxy.cfg").write_text(text)
    proxy.spawn("/usr/sbin/haproxy -db -f haproxy.cfg")
    until(lambda: proxy.sql("select true"), what="the proxy has found the primary")
    return proxy


def haproxy_follows_a_failover_and_needs_no_single_node():
    group, a, b = protected(takeover=None)
    b.follow(a)
    proxy = haproxy(group, a, b)

    # Writers never reconnect, so they go on only if the proxy never drops the primary.
    writers = Writers(proxy).commit()
    until(lambda: group.administer(f"switchover --to {group.mirror().address}"),
          what="the group has switched over")
    for fault in signal.SIGKILL, signal.SIGSTOP:
        node = group.protect(a).primary()
        node.signal(fault)
        time.sleep(6)  # so that checks come to the absent node, and time out
        writers.commit()
        node.kill()
        node.start()

    def reached():
        return proxy.sql("show listen_addresses")

    group.protect(a).take_over(b)
    until(lambda: not any(it.is_alive() for it in writers.threads),
          what="the clients of the fenced primary are disconnected")
    until(lambda: reached() == b.host, what="the proxy leads to the new primary")
    assert_complete(proxy, writers)
    proxy.kill()
    proxy = haproxy(group, a, b)
    assert {reached() for _ in range(10)} == {b.host}


def state_warns_of_a_slot_limit_and_of_certificates_that_expire():
    group, a = protected(1, size=1, archive_command=working_archive())
    assert "max_slot_wal_keep_size" not in group.shows("protected", 0)
    a.configure(max_slot_wal_keep_size="4GB")
    group.shows("max_slot_wal_keep_size is 4GB", 0)
    run("""rm -r tls/host-node0 tls/operator-ann
        outrigger cert tls --host node0 --operator ann --days 9""")
    for owner in "host-node0", "operator-ann":
        group.shows(f"{owner}/identity.pem expires within 9 days")


if __name__ == "__main__":
    main([case for name, case in list(globals().items()) if name.count("_") > 4])

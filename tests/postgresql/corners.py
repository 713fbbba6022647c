"""Rarer situations of servers, nodes and connections. .ci/soak runs these."""

import contextlib
import os
import re
import signal
import socket
import threading
import time
from pathlib import Path

from failovers import assert_complete, assert_refused, protected
from lab import PORT, USER, Group, Node, Party, Server, Writers, main, run, run_as_self, until
from harness import REPOSITORY, browser  # lab.py has put it on the path

ARCHIVE = "cmp -s %p archive/%f || { test ! -e archive/%f && cp %p archive/new && mv archive/new archive/%f; }"


def working_archive():
    """Returns an `archive_command`, without which a primary that has no standby is not protected."""
    run("mkdir archive")
    return ARCHIVE


def of_two_standbys_on_the_same_timeline_only_one_commits():
    group, a, b, c = protected(3)
    writers = Writers(a).commit()
    a.kill()
    group.take_over(c.follow(), "")
    group.take_over(b.follow())
    assert_complete(b, writers)
    b.kill()
    c.promote().write_alone(1_000_000)
    assert run("cat b/pg_wal/00000002.history") == run("cat c/pg_wal/00000002.history")
    assert_refused(group, c, "differs from the group's")


def the_group_follows_over_several_timelines_and_past_an_abandoned_one():
    group, a, b, c = protected(3)
    writers = Writers(a).commit().stop()
    group.kill()
    run(r"printf '1\t0/100000\tabandoned\n' >a/pg_wal/00000002.history")
    for size in [2_000_000, 10, 2_000_000]:
        a.write_alone(size)
        a.stop()
        a.configure(recovery_target_timeline="current").follow().promote()
    group.restart()
    later = assert_complete(a, writers)
    for timeline in "2345":
        until(lambda: not run(f"cmp {{a/pg_wal,node0/store/wal-0}}/0000000{timeline}.history"),
              what="the group has the history file")
    c.follow(group.ask("conninfo")).replays(a.position())
    a.kill()
    group.take_over(b.follow())
    assert_complete(b, writers, later)
    c.replays(b.position())


def a_timeline_can_begin_directly_after_a_switch():
    group, a, b, c = protected(3)
    writers = Writers(a).commit().stop()

    def crash_at_the_border():
        a.start().sql("select pg_switch_wal()")
        group.holds(a.position())
        a.kill()
        return group.state()["log"]["end"] % 2**20 == 0
    until(crash_at_the_border, what="the server crashes at the border")
    group.take_over(b.follow())
    later = assert_complete(b, writers)
    group.take_over(c.follow())
    assert_complete(c, writers, later)


def a_segment_that_was_acknowledged_to_its_end_may_be_removed():
    group, a = protected(1, size=1)
    name = a.configure(wal_keep_size="0").sql("select pg_walfile_name(pg_switch_wal())")
    until(lambda: a.sql("select restart_lsn = pg_current_wal_flush_lsn() from pg_replication_slots"),
          what="the slot has reached the end of the log")
    group.kill()
    until(lambda: a.sql("checkpoint") or not Path(f"a/pg_wal/{name}").exists(),
          what="the server has removed the segment")
    group.restart()
    Writers(a).commit()


def another_database_is_refused_until_a_reset_that_keeps_the_files():
    group, a = protected(1)
    a.stop()
    files = run(f"md5sum {group.primary().name}/store/wal-0/*")
    a.create().configure(synchronous_standby_names="outrigger")
    waiting = assert_refused(group, a, "the server is another database")
    assert "--accept-data-loss" in group.ask("reset", 2)
    group.ask("reset --accept-data-loss")
    waiting.commit()
    run(f"md5sum -c <<<'{files.strip()}'")


def a_recovery_to_an_earlier_time_needs_a_reset():
    run("mkdir archive")
    group, a, b = protected(archive_command=ARCHIVE)
    before = Writers(a).commit().stop()
    a.sql("select pg_create_restore_point('before')")
    after = Writers(a).commit().stop()
    until(Path("archive", a.sql("select pg_walfile_name(pg_switch_wal())")).exists,
          what="the segment is archived")
    a.kill()
    b.configure(restore_command="cp ../archive/%f %p", recovery_target_name="before",
                recovery_target_action="promote").follow()
    until(lambda: not b.sql("select pg_is_in_recovery()"), what="b is promoted")
    assert after.lost(b)
    assert_refused(group, b, "promoted without all acknowledged commits")
    group.ask("reset --accept-data-loss")
    assert_complete(b, before)
    until(Path("archive/00000002.history").exists, what="the history file is archived")


def a_lost_slot_is_replaced_and_missing_log_is_named():
    group, a = protected(1, size=1)
    group.kill()
    until(lambda: a.sql("select pg_drop_replication_slot('outrigger')") == "",
          what="the slot is dropped")
    group.restart()
    Writers(a).commit().stop()
    group.kill()
    a.write_alone(9_000_000)
    run("cp -a a/pg_wal saved")
    a.configure(wal_keep_size="0", max_slot_wal_keep_size="1MB").sql("checkpoint")
    assert a.sql("select wal_status from pg_replication_slots") == "lost"
    group.restart()
    waiting = assert_refused(group, a, "the server has removed its log")
    a.kill()
    assert not waiting.rows
    a.configure(wal_keep_size="1GB")
    run("cp -u saved/0* a/pg_wal")
    Writers(a.start()).commit()


def segments_of_a_gigabyte_and_compressed_pages_work():
    a, b = Server("a"), Server("b")
    a.create("--wal-segsize 1024", wal_compression="pglz", wal_init_zero="off")
    group = Group([a, b], size=1).protect(a)
    a.stop()
    run("cp -a --sparse=always a b")
    writers = Writers(a.start()).commit()
    a.sql("update pg_class set relname = relname")
    a.kill()
    group.take_over(b.follow())
    assert_complete(b, writers)


def a_first_start_inside_a_record_works():
    a = Server("a").create()
    a.write_alone(2_500_000)
    group = Group([a], size=1).protect(a)
    assert group.nodes[0].segments()[0].read_bytes()[2] & 1, "the first page continues no record"
    Writers(a).commit()
    group.restart()
    Writers(a).commit()


@contextlib.contextmanager
def proxy_of(server, change):
    proxy = Party("proxy")
    listener = socket.create_server((proxy.host, PORT))

    def relay(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                target.sendall(change(data))
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def accept():
        with contextlib.suppress(OSError):
            while ends := [listener.accept()[0], socket.create_connection((server.host, PORT))]:
                for pair in [ends, ends[::-1]]:
                    threading.Thread(target=relay, args=pair, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    yield proxy
    listener.shutdown(socket.SHUT_RDWR)


def a_flipped_bit_in_the_stream_is_refused_and_fails_no_node():
    a, received = Server("a").create(), b"xxxxxxxy"
    with proxy_of(a, lambda data: data.replace(b"xxxxxxxx", received)) as proxy:
        group = Group([proxy], archive_command=working_archive()).protect(a)
        a.write_alone(1000)
        waiting = assert_refused(group, a, "the checksum of a record is wrong")
        received = b"xxxxxxxx"
        waiting.commit()
        group.shows("protected", 0)


def a_link_on_which_the_tail_takes_seconds_still_carries_commits():
    a, bytes_per_second = Server("a").create(), 1e9
    with proxy_of(a, lambda data: time.sleep(len(data) / bytes_per_second) or data) as proxy:
        group = Group([proxy], size=1, takeover=None).protect(a)
        a.sql("select pg_switch_wal()")
        a.write_alone(120_000)
        group.holds(a.position())
        bytes_per_second = 60_000
        group.restart()
        Writers(a).commit()


def nodes_are_rebuilt_and_replaced_while_the_log_is_trimmed():
    run("mkdir archive")
    group, a, b = protected(archive_command=ARCHIVE, max_log_bytes=8 << 20, checkpoint_bytes=1 << 20)
    writers, first = Writers(a), group.nodes[0].segments()[0]
    Path("bulk.sql").write_text("select pg_logical_emit_message(true, 'x', repeat('x', 300000))")
    bulk = Party("bulk").spawn(f"pgbench -h {a.host} -n -f bulk.sql -R 5 -T 600")
    until(lambda: len(os.listdir("archive")) > 12 and not first.exists(),
          what="the first segment is archived and trimmed")
    for node in group.nodes[1:]:
        node.kill()
        run(f"rm -r {node.name}")
        node.start()
        until(node.segments, what="the node has segments again")
        group.protect(a)
    group.nodes.append(new := Node("new"))
    group.configure()
    new.start()
    until(lambda: group.administer(f"add-node {new.address}"), what="the new node is added")
    group.protect(a).administer(f"remove-node {group.nodes[0].address}")
    group.nodes.pop(0).kill()
    group.configure()
    writers.commit()
    bulk.kill()
    a.kill()
    assert "older segments from the archive" in group.take_over(b.follow(), "--timeout 2", 1)
    group.take_over(b.configure(restore_command="cp ../archive/%f %p"))
    assert_complete(b, writers)


def a_mirror_with_a_corrupt_or_missing_segment_is_rebuilt():
    group, a = protected(1, archive_command=working_archive())
    a.write_alone(3_000_000)
    for damage in ["sed -i s/xxx/xyx/", "rm"]:
        Writers(a).commit().stop()
        node = group.protect(a).mirror()
        node.stop()
        file = node.segments()[1]
        good = file.read_bytes()
        run(f"{damage} {file}")
        assert not file.exists() or file.read_bytes() != good
        until(lambda: (node.is_running() or node.start()) and file.read_bytes() == good,
              what="the node has the intact file again")
        group.shows("protected", 0)


def nodes_that_have_lost_their_segments_do_not_stop_a_take_over():
    group, a, b = protected()
    writers, sound = Writers(a).commit().stop(), group.mirror()
    a.kill()
    for node in set(group.nodes) - {sound}:
        run(f"rm {node.name}/store/wal-0/*")
    group.take_over(b.follow())
    assert not writers.lost(b)


def commits_go_on_while_the_disk_of_the_groups_primary_hangs():
    if not USER:
        return print("SKIPPED: only root can freeze a disk")
    run_as_self(f"""mkdir node0; mkfs.ext4 -q -E root_owner={USER}:0 disk 500M; mount disk node0
        rmdir node0/lost+found; chmod 700 node0""")
    try:
        group, a, b = protected()
        writers = Writers(a).commit()
        assert group.primary() == group.nodes[0]
        run_as_self(["fsfreeze", "-f", "node0"])
        writers.commit(200)
    finally:
        run_as_self("fsfreeze -u node0 || true; umount -l node0")
    group.nodes[0].kill()
    group.take_over(b.follow())
    assert_complete(b, writers)


def a_primary_that_waits_for_an_absent_standby_is_reported():
    group, a, b = protected(size=1)
    a.configure(synchronous_standby_names="ANY 2 (b, outrigger)")
    waiting = assert_refused(group, a, "too few standbys are connected")
    b.configure(synchronous_standby_names="outrigger").follow(a)
    waiting.commit()
    group.shows("protected", 0)


def the_group_logs_in_as_libpq_does():
    a = Server("a").create()
    new = "openssl req -x509 -nodes -newkey rsa:2048 -sha384"
    run(f"""{new} -subj /CN=root -keyout root.key -out root.crt
        {new} -subj /CN=other -keyout other.key -out other.crt
        {new} -subj /CN=a -keyout a/server.key -out a/server.crt -CA root.crt -CAkey root.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:db.example
        sed -i s/^host/hostssl/ a/pg_hba.conf
        umask 77; echo '*:*:*:outrigger:secret' >.pgpass""")
    run("""printf '[ca]\\ndefault_ca=d\\n[d]\\ndatabase=index\\ndefault_md=sha256\\n' >ca.cnf
        ca='openssl ca -config ca.cnf -cert root.crt -keyfile root.key -crldays 9'
        touch index; $ca -gencrl -out version-1.crl
        echo crlnumber=number >>ca.cnf; echo 01 >number; $ca -gencrl -out empty.crl
        $ca -revoke a/server.crt; $ca -gencrl -out revoked.crl
        mkdir .postgresql; cp empty.crl .postgresql/root.crl""")
    group = Group([a.configure(ssl="on")], size=1, archive_command=working_archive()).protect(a)
    base = f"hostaddr={a.host} user=outrigger sslrootcert=root.crt"
    for conninfo, words in [
        (f"{base} host=db.example sslmode=verify-full channel_binding=require", None),
        (f"postgresql://outrigger@{a.host}:{PORT}?sslmode=verify-ca&sslrootcert=root.crt", None),
        (f"{base} sslmode=allow", None),
        (f"{base} host=other.example sslmode=verify-full", "invalid peer certificate"),
        (f"{base} sslmode=require sslrootcert=other.crt", "invalid peer certificate"),
        (f"{base} sslmode=verify-ca sslcrl=revoked.crl", "Revoked"),
        (f"{base} sslmode=require sslcrl=version-1.crl", "must have version 2"),
        (f"{base} sslmode=disable", "no pg_hba.conf entry"),
        (f"{base} password=wrong", "password authentication failed"),
    ]:
        del os.environ["PGPASSWORD"]
        group.restart(postgresql=conninfo)
        os.environ["PGPASSWORD"] = "secret"
        group.shows(words or "protected", int(bool(words)))


def a_client_needs_a_certificate_and_only_an_operator_may_fence():
    group, a = protected(1, size=1, archive_command=working_archive())
    run("outrigger cert foreign --operator eve; cp tls/reader-bob/authority.pem foreign/operator-eve")

    def identify(tls, more, code):
        return run(f"psql -c IDENTIFY_SYSTEM '{group.ask(f'conninfo --tls {tls}')} replication=1 {more}'", code)
    assert "systemid" in identify("tls/reader-bob", "", 0)
    assert "needs TLS" in identify("tls/reader-bob", "sslmode=disable", 2)
    identify("tls/reader-bob", "sslcert=none", 2)
    identify("foreign/operator-eve", "", 2)
    group.ask("state --tls tls/reader-bob")
    for verb in ["fence", "reset --accept-data-loss"]:
        assert "operator's certificate" in group.ask(f"{verb} --tls tls/reader-bob", 2)
    run("outrigger cert tls --host db9")
    assert "rejects this certificate" in group.ask("fence --tls tls/host-db9", 2)
    run("outrigger cert tls --revoke reader-bob")
    until(lambda: identify("tls/reader-bob", "", 2), what="the reader is refused")
    Writers(a).commit()


def a_standby_that_reads_nothing_delays_no_commit():
    group, a, b = protected(size=1)
    b.follow(group.ask("conninfo")).replays(a.position())
    b.signal(signal.SIGSTOP)
    a.write_alone(50_000_000)
    Writers(a).commit()
    b.signal(signal.SIGCONT)
    b.replays(a.position())


def a_mirror_that_lags_is_not_taken_for_the_end_of_the_log():
    group, a, b = protected()
    writers, late = Writers(a), group.mirror()
    late.kill()
    writers.commit()
    a.kill()
    group.kill()
    late.start()
    assert "nothing was changed" in group.take_over(b.follow(), code=2)
    group.restart()
    only_late = f"--peers {late.address} --tls tls/operator-ann"
    assert "was restarted" in group.take_over(b, only_late, 1)
    group.take_over(b, f"--promote --accept-data-loss {only_late}")
    assert_complete(b, writers)


def a_failover_can_be_given_up_after_the_fence():
    group, a, b = protected()
    writers = Writers(a).commit()
    b.follow().sql("alter system set primary_conninfo = 'host=''/no where'''")
    b.sql("select pg_reload_conf()")
    os.kill(b.sql("select pid from pg_stat_activity where backend_type = 'startup'"), signal.SIGSTOP)
    assert "do not promote" in group.take_over(b, "--promote --timeout 3", 1)
    until(lambda: b.sql("show primary_conninfo") == "host='/no where'",
          what="the setting is restored")
    assert b.sql("select pg_is_in_recovery()")
    writers.commit()
    group.ask("fence")
    assert_refused(group, a, "the server is fenced")
    pages = browser()
    for node in group.nodes:
        for line in [b"outrigger_pg_fenced 1", b"outrigger_pg_healthy 0"]:
            until(lambda: line in pages.open(f"http://{node.host}:27402/metrics").read(),
                  what=f"the metrics have {line}")
    group.ask("unfence")
    writers.commit()
    until(lambda: [pages.open(f"http://{node.host}:27402/health") for node in group.nodes],
          what="all nodes are healthy")


def the_nodes_export_every_metric_that_the_alert_rules_use():
    group, a = protected(1)
    rules = (REPOSITORY / "deploy/prometheus/alerts.yml").read_text()
    used = set(re.findall(r"\boutrigger_pg_\w+", rules))
    assert used, "no alert rule is about outrigger-pg"

    def exported(node):
        page = browser().open(f"http://{node.host}:27402/metrics").read().decode()
        return set(re.findall(r"(?m)^\w+", page))

    for node in group.nodes:
        until(lambda: used <= exported(node), what=f"{node.name} exports {sorted(used)}")


def a_paused_and_delayed_standby_takes_over():
    group, a, b = protected(size=1)
    b.configure(recovery_min_apply_delay="1h").follow(a).sql("select pg_wal_replay_pause()")
    writers = Writers(a).commit()
    group.take_over(b)
    assert_complete(b, writers)
    assert b.sql("show recovery_min_apply_delay") == "1h"


def a_standby_of_another_primary_cannot_take_over():
    group, a, b = protected(size=1)
    b.start().write_alone(3_000_000)
    b.stop()
    Writers(a).commit()
    assert "differs from the group's" in group.take_over(b.follow(), code=1)


def one_copy_beside_a_witness_acknowledges_nothing():
    group, a = protected(1, replicas=2, archive_command=working_archive())
    group.shows("protected", 0)
    group.nodes[1].kill()
    waiting = assert_refused(group, a, "not streaming")
    group.nodes[1].start()
    waiting.commit()


if __name__ == "__main__":
    main([case for name, case in list(globals().items()) if name.count("_") > 4])

"""What the group keeps for standbys and for the archive, and the space that this takes."""

import contextlib
import signal
import urllib.error
from pathlib import Path

import psycopg2
from psycopg2.extras import LogicalReplicationConnection

from corners import ARCHIVE, working_archive
from failovers import assert_complete, assert_refused, protected
from lab import (PGBIN, PORT, USER, Group, Party, Server, Writers, main, number, run, run_as_self,
                 until)
from harness import browser  # lab.py has put it on the path

MIB = 1 << 20


def write(server, megabytes):
    for _ in range(megabytes):
        server.write_alone(MIB)


def start_of(group):
    return until(lambda: group.state()["log"], what="the group shows its log")["start"]


def health(node):
    try:
        return browser().open(f"http://{node.host}:27402/health").status
    except urllib.error.HTTPError as error:
        return error.code


def metrics(node):
    return browser().open(f"http://{node.host}:27402/metrics").read().decode()


def fill(group, primary, standby):
    """Fills a group of 8 MiB with log that the standby lacks, and returns a writer that waits."""
    write(primary, 5)
    group.shows("and makes commits wait at 8 MiB")
    write(primary, 5)
    return assert_refused(group, primary, f"commits wait for {standby.host}:{PORT}")


@contextlib.contextmanager
def small_disks(names, megabytes):
    with contextlib.ExitStack() as mounts:
        for name in names:
            run_as_self(f"""mkdir {name}
                mount -t tmpfs -o size={megabytes}M,uid={USER},mode=700 none {name}""")
            mounts.callback(run_as_self, ["umount", "-l", name])
        yield


def the_log_stays_for_a_crashed_standby_and_for_the_old_primary():
    group, a, b = protected(max_log_bytes=32 * MIB)
    replayed = a.position()
    b.follow(a)
    write(a, 5)
    a.sql("checkpoint")
    until(lambda: start_of(group) > number(replayed) - MIB, what="the replayed log is trimmed")

    b.kill()
    writers = Writers(a).commit()
    write(a, 8)
    a.sql("checkpoint")
    group.restart()
    group.protect(a).primary().kill()
    write(a, 6)
    writers.commit()
    group.ask("fence")
    a.write_alone(10)
    a.kill()
    group.take_over(b.follow())

    # The new primary removes its log, so the old one can have it only from the group.
    write(b.configure(wal_keep_size="0"), 6)
    before = start_of(group)
    b.sql("checkpoint")
    until(lambda: run(f"pg_rewind -N -D a --source-server host={b.host}"), what="a is rewound")
    later = assert_complete(b, writers)
    # Without the new file of the segment with the fork, PostgreSQL would replay its own old one.
    fork = number(run("cut -f 2 a/pg_wal/00000002.history")) // MIB
    run(f"rm -f a/pg_wal/00000001{fork:016X}")
    a.follow(group.ask("conninfo")).replays(b.position())
    assert not writers.lost(a) and not later.lost(a)
    until(lambda: start_of(group) > before, what="the old primary's log is trimmed")


def commits_wait_for_a_stopped_standby_until_it_has_caught_up():
    group, a, b = protected(max_log_bytes=8 * MIB)
    standby = f"{b.host}:{PORT}"
    gauge = f'outrigger_pg_commits_wait_for_standby{{server="{standby}"}}'
    writers = Writers(a).commit().stop()
    waiting = fill(group, a, b)

    assert group.state()["commits_wait"] == dict(
        cause="standby", standbys=[standby], max_log_bytes=8 * MIB,
        remedies=["start_standby", "unlist_standby", "raise_limit", "choose_discarding"])
    for node in group.nodes:
        until(lambda it=node: f"{gauge} 1" in metrics(it), what="the metrics name the standby")
        until(lambda it=node: f'standbys=["{standby}"]' in it.log(), what="the log names it")
        assert 'outrigger_pg_commits_wait{cause="standby"} 1' in metrics(node)
        assert health(node) == 503
        assert len(node.segments()) <= 8 + 2, "more than the budget and its last record"

    # Neither PostgreSQL's checkpoint and shutdown nor a restart of the group changes anything.
    a.sql("checkpoint")
    a.stop()
    assert not waiting.stop().rows
    group.restart()
    waiting = assert_refused(group, a.start(), f"commits wait for {standby}")
    group.primary().kill()
    survivor = group.primary()
    group.shows(f"commits wait for {standby}")
    assert not waiting.rows

    b.follow(a)
    waiting.commit().stop()
    assert "commits_wait" not in group.state()
    until(lambda: f"{gauge} 0" in metrics(survivor), what="the metrics show no wait")
    group.take_over(b)
    assert_complete(b, writers, waiting)


def a_standby_takes_over_from_a_full_group_with_every_commit():
    group, a, b = protected(max_log_bytes=8 * MIB)
    writers = Writers(a).commit()
    write(a, 10)
    assert_refused(group, a, f"commits wait for {b.host}:{PORT}")
    a.kill()
    group.take_over(b.follow())
    assert_complete(b, writers.stop())

    # From now on, the old primary is the standby that is away.
    write(b, 10)
    waiting = assert_refused(group, b, f"commits wait for {a.host}:{PORT}")
    a.rewind(b)
    waiting.commit()


def a_higher_limit_or_an_unlisted_standby_ends_the_wait():
    group, a, b = protected(size=1, max_log_bytes=8 * MIB)
    waiting = fill(group, a, b)
    group.restart(max_log_bytes=16 * MIB)
    waiting.commit().stop()

    write(a, 8)
    waiting = assert_refused(group, a, f"commits wait for {b.host}:{PORT}")
    group.restart(postgresql=f"host={a.host} user=outrigger")
    write(a, 20)
    assert_complete(a, waiting.commit())
    assert "no standby is listed" in group.shows("not protected\n")


def a_standby_that_is_not_listed_keeps_the_group_from_reporting_protection():
    """`state` once said `protected`, and the failover to that standby then lost every commit."""
    group, a = protected(1, size=1)
    b, c = Server("b").copy(a).follow(a), Server("c").copy(a)
    assert "no standby is listed" in group.shows("not protected\n")
    assert health(group.nodes[0]) == 503

    group.restart(postgresql=f"host={a.host},{b.host} user=outrigger")
    group.shows("protected", 0)

    for source in a, b:
        c.follow(source)
        assert group.shows('more standbys stream ("b", "c")').startswith("needs attention")
        c.stop()
        group.shows("protected", 0)

    c.follow(a)
    group.shows("more standbys stream")
    group.restart(archive_command=working_archive())
    group.shows("protected", 0)


def receivers_that_cannot_take_over_are_not_taken_for_standbys():
    group, a, b = protected(size=1)
    b.follow(a)
    run("mkdir plain named")

    def connected(name):
        until(lambda: a.sql(f"select pid from pg_stat_replication where application_name = '{name}'"),
              what=f"{name} is connected")

    Party("plain").spawn(f"pg_receivewal -h {a.host} -D plain")
    connected("pg_receivewal")
    with contextlib.closing(psycopg2.connect(host=a.host, application_name="subscriber",
                                             connection_factory=LogicalReplicationConnection)):
        connected("subscriber")
        group.shows("protected", 0)

    Party("named").spawn(f"pg_receivewal -d 'host={a.host} application_name=tape' -D named")
    group.shows('more standbys stream ("b", "tape")')
    a.sql("grant pg_read_all_stats to outrigger")
    group.shows("protected", 0)

    Server("c").copy(a).follow(a)
    group.shows('more standbys stream ("b", "c")')


def a_mirror_ends_the_wait_if_the_primary_node_does_not_see_the_standby():
    group, a, b = protected(max_log_bytes=8 * MIB)
    blind = group.mirror()
    blind.kill()
    group.configure(postgresql=f"host={a.host} user=outrigger", when_full="discard")
    blind.start()
    group.protect(a)
    until(lambda: group.administer(f"switchover --to {blind.address}"), what="it is the primary")

    waiting = fill(group, a, b)
    b.follow(a)
    waiting.commit()
    assert group.primary() == blind


def a_standby_whose_log_was_discarded_is_reported_until_it_has_caught_up():
    group, a, b = protected(size=1, max_log_bytes=12 * MIB, when_full="discard")
    write(a, 5)
    group.shows("MiB for this server")
    write(a, 8)
    writers = Writers(a).commit().stop()

    group.restart()
    assert "so it cannot take over" in group.shows("not protected\n")
    assert health(group.nodes[0]) == 503

    b.follow(a)
    group.shows("protected", 0)
    until(lambda: health(group.nodes[0]) == 200, what="the node is healthy")
    group.take_over(b)
    assert_complete(b, writers)


def a_failing_archive_stops_commits_before_any_node_exceeds_its_budget():
    group, a, b = protected(archive_command=ARCHIVE, max_log_bytes=8 * MIB)
    write(a, 16)
    group.shows("No such file or directory")
    waiting = assert_refused(group, a, "raise `max_log_bytes`")
    for node in group.nodes:
        assert len(node.segments()) <= 8 + 2, "more than the budget and its last record"

    run("mkdir archive")
    waiting.commit()
    group.shows("it needs the archive to catch up")
    group.take_over(b.configure(restore_command="cp ../archive/%f %p").follow())
    assert_complete(b, waiting)


def a_small_disk_is_reported_and_a_full_one_takes_out_only_its_node():
    if not USER:
        return print("SKIPPED: only root can mount a small disk")
    with small_disks(["node0", "node1", "node2"], 150):
        group, a, b = protected(checkpoint_bytes=4 * MIB)
        group.shows("lower `max_log_bytes`")
        writers, full = Writers(a).commit(), group.primary()
        run(f"cat /dev/zero >{full.name}/filler", 1)
        write(a, 5)
        writers.commit()

        run(f"rm {full.name}/filler")
        group.protect(a)
        next(node for node in group.nodes if node != full).kill()
        writers.commit()
        group.take_over(b.follow())
        assert_complete(b, writers)


def a_node_with_other_settings_for_its_log_is_reported():
    group, a = protected(1)
    node = group.mirror()
    node.kill()
    group.configure(archive_command=ARCHIVE)
    node.start()
    group.shows("would keep less log")


def an_archive_command_that_hangs_is_reported_and_leaves_no_process():
    command = "echo waiting for the tape; flock tape sleep 9999; true"
    group, a = protected(1, size=1, archive_command=command)
    write(a, 2)
    said = group.shows("waiting for the tape")
    assert "archive_command hangs" in said and "the oldest segment for" in said
    run("flock -n tape true", 1)
    group.nodes[0].process.send_signal(signal.SIGTERM)
    until(lambda: not run("flock -n tape true"), what="the command's children have exited")


def pgbackrest_takes_the_segments_twice_and_asynchronously():
    if not PGBIN.is_relative_to("/usr/lib/postgresql"):
        return print("SKIPPED: Debian's pgBackRest knows only Debian's PostgreSQL")
    a, home = Server("a").create(), Path.cwd()
    a.stop()
    Path("backrest.conf").write_text("\n".join([
        "[global]", f"repo1-path={home}/repo", f"lock-path={home}", f"spool-path={home}/spool",
        "log-level-file=off", "archive-async=y", "process-max=2", "[db]", f"pg1-path={home}/a", ""]))
    tool = f"pgbackrest --config {home}/backrest.conf --stanza db"
    run(f"{tool} --no-online stanza-create")

    def archive_more():
        write(a, 4)
        name = a.sql("select pg_walfile_name(pg_switch_wal())")
        until(lambda: not run(f"zcmp repo/archive/db/*/*/{name}*.gz a/pg_wal/{name}"),
              what="pgBackRest has the segment")
        group.shows("protected", 0)
        return name

    # PostgreSQL's own command cannot work. The two others are those of the guide.
    group = Group([a.start()], size=1, archive_command=f"{tool} archive-push %p").protect(a)
    write(a, 1)
    assert "stack trace" not in group.shows("is not in base path")

    push = f"{tool} --reset-pg1-path --no-archive-async archive-push"
    group.restart(archive_command=f"{push} %p")
    run(f"{push} {home}/node0/store/wal-0/{archive_more()}")

    run("install -D -t global a/global/pg_control")
    group.restart(archive_command=f"{tool} --pg1-path {home} --archive-async archive-push %p")
    a.stop()
    a.follow().promote()
    archive_more()
    run("cmp repo/archive/db/*/00000002.history a/pg_wal/00000002.history")


if __name__ == "__main__":
    main([case for name, case in list(globals().items()) if name.count("_") > 4])

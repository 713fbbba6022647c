"""The ways in which PostgreSQL's primary is lost, with real servers. .ci/soak runs these."""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path

import psycopg2

from lab import NAMES, Group, Party, Server, Writers, main, run, run_as_self, until


def protected(count=2, names=NAMES, initdb="--wal-segsize 1", **settings):
    """Returns a group, its primary server, and base backups of that which do not run yet."""
    primary, *others = servers = [Server(name) for name in "abcd"[:count]]
    primary.create(initdb)
    group = Group(servers, **settings).protect(primary, names)
    return group, primary, *(other.copy(primary) for other in others)


def assert_complete(server, *writers):
    assert not any(it.lost(server) for it in writers), "acknowledged rows are lost"
    return Writers(server).commit().stop()


def assert_refused(group, server, words):
    writers = Writers(server, 1)
    until(lambda: server.sql("select count(*) from pg_stat_activity where wait_event = 'SyncRep'"),
          what="a commit waits")
    group.shows(words)
    assert not writers.rows, "a commit was acknowledged"
    return writers


def a_base_backup_and_the_group_have_every_commit():
    group, a, b = protected(initdb="")
    writers, node = Writers(a).commit(), group.primary()
    a.kill()
    node.kill()
    group.take_over(b.follow())
    assert_complete(b, writers)
    assert b.sql("show primary_conninfo") == ""


def a_standby_that_was_promoted_too_early_is_refused():
    group, a, b, c = protected(3)
    writers = Writers(a).commit()
    a.kill()
    assert writers.lost(b.follow().promote())
    waiting = assert_refused(group, b, "the server was promoted without all acknowledged commits")
    group.take_over(c.follow())
    assert_complete(c, writers)
    assert not waiting.rows


def a_primary_that_was_restored_to_an_earlier_state_is_refused():
    group, a, b = protected()
    a.stop()
    run("cp -a a earlier")
    writers = Writers(a.start()).commit()
    a.kill()
    run("rm -r a; mv earlier a")
    waiting = assert_refused(group, a.start(), "restore to an earlier state: its log ends at")
    a.write_alone(3_000_000)
    group.shows("differs from the group's")
    group.take_over(b.follow())
    assert_complete(b, writers)
    assert not waiting.rows


def a_fenced_primary_that_lives_on_commits_nothing():
    group, a, b = protected()
    conninfo = group.ask(f"conninfo --peers {group.mirror().address} --tls tls/reader-bob")
    run("mkdir reader")
    Party("reader").spawn(f"pg_receivewal -D reader --no-loop --slot any -d '{conninfo}'")
    until(lambda: run("ls reader"), what="the reader has a file")
    writers = Writers(a).commit()
    group.take_over(b.follow())
    assert_refused(group, a, "make it a standby with pg_rewind")
    later = assert_complete(b, writers)
    name = b.sql("select pg_walfile_name(pg_switch_wal())")
    for file in [name, "00000002.history"]:
        for copy in ["reader", "node2/store/wal-0"]:
            until(lambda: not run(f"cmp {copy}/{file} b/pg_wal/{file}"),
                  what=f"{copy} has the same {file}")
    assert "COMMIT" in run(f"pg_waldump node2/store/wal-0/{name}")
    a.rewind(b)
    assert group.shows("every acknowledged commit is in the group", 0).startswith("protected")
    b.stop()
    group.take_over(a)
    assert_complete(a, writers, later)


def a_crash_inside_a_record_loses_nothing():
    group, a, b = protected()

    def crash():
        """Returns whether it has cut a record of which the group has the first segments."""
        def emit():
            with contextlib.suppress(psycopg2.Error):
                cursor.execute("select pg_logical_emit_message(false, 'x', repeat('x', 80000000))")
        cursor, position = a.connect().cursor(), a.position()
        later = a.sql(f"select pg_walfile_name('{position}'::pg_lsn + 2000000)")
        pid, thread = cursor.connection.get_backend_pid(), threading.Thread(target=emit)
        written = lambda: int(Path(f"/proc/{pid}/io").read_text().split()[3])
        thread.start()
        # The writer gets short turns, because a fast disk would let it finish before anybody looks.
        while thread.is_alive() and written() < 10_000_000:
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.001)
            os.kill(pid, signal.SIGSTOP)
        until(lambda: any(it.name == later for it in group.nodes[0].segments()),
              what="the group has the later segment")
        a.kill()
        return "LogicalMessage" not in run(f"pg_waldump -p a/pg_wal -s {position} | cut -c -99")

    writers = [Writers(a).commit().stop()]
    until(lambda: a.start() and crash(), what="a crash cuts a record short")
    writers.append(assert_complete(a.start(), *writers))
    until(lambda: a.start() and crash(), what="another crash cuts a record short")
    group.primary().kill()
    group.take_over(b.follow())
    assert_complete(b, *writers)
    assert "skipped missing contrecord" in b.log()


def a_standby_that_is_ahead_of_the_group_takes_over():
    group, a, b = protected()
    writers = Writers(a).commit()
    group.ask("fence")
    a.write_alone(3_000_000)
    b.follow(a).replays(a.position())
    a.kill()
    group.take_over(b)
    assert_complete(b, writers)


def one_node_and_the_standby_together_have_every_commit():
    group, a, b = protected(names="ANY 1 (a, b, outrigger)", size=1)
    b.follow(a)
    group.shows("in the group or on the standby", 0)
    writers = Writers(a).commit()
    group.kill()
    writers.commit()
    b.follow()
    group.restart()
    group.shows("the standby does not stream")
    writers.commit()
    a.kill()
    assert "--synchronous-standby" in group.take_over(b, code=1)
    group.take_over(b, "--promote --synchronous-standby")
    assert_complete(b, writers)


def a_primary_that_does_not_wait_fails_state_and_take_over():
    group, a, b = protected(size=1)
    b.follow(a)
    for settings, words in [
        (dict(synchronous_commit="local"), "synchronous_commit is local"),
        (dict(synchronous_standby_names="*"), "has *"),
        (dict(synchronous_standby_names=""), "does not name the group"),
    ]:
        group.shows("protected", 0)
        a.configure(**settings)
        group.shows(words)
        until(lambda: words in group.nodes[0].log(), what=f"the node logs {words!r}")
        assert words in group.take_over(b, code=1)
        a.configure(synchronous_commit="on", synchronous_standby_names=NAMES)
    a.sql("alter role postgres set synchronous_commit = off")
    group.shows("synchronous_commit is not on for role postgres", 0)


def an_observer_neither_delays_nor_releases_a_commit():
    a, b = Server("a").create(), Server("b")
    group = Group([a, b], size=1, init="--observe")
    b.copy(a).follow(a)
    Writers(a).commit().stop()
    group.shows("observing", 0)
    assert "only observes" in group.take_over(b, code=1)
    assert not a.sql("select count(*) from pg_replication_slots")
    b.stop()
    a.stop()
    waiting = Writers(a.configure(synchronous_standby_names="*").start(), 1)
    until(lambda: a.sql("select count(*) from pg_stat_activity where wait_event = 'SyncRep'"),
          what="a commit waits")
    position = a.position()
    until(lambda: a.sql(f"select count(*) from pg_stat_replication where write_lsn >= '{position}'"),
          what="the observer has received it")
    a.configure(synchronous_standby_names=NAMES)
    group.shows("which only observes")
    assert not waiting.rows
    group.ask("protect")
    waiting.commit()
    assert "remove it from synchronous_standby_names" in group.ask("observe", 1)


def no_function_of_an_ordinary_role_is_called():
    group, a, b = protected(size=1)
    # These match the arguments better than PostgreSQL's own, so they win wherever they are visible.
    planted = "language plpgsql as $$ begin raise 'planted code runs'; end $$"
    a.sql(f"""create role app; grant create on schema public to app; set role app;
        create function format(text, text, text) returns text {planted};
        create function unnest(text[]) returns setof text {planted};
        alter role app set work_mem = '8MB'""")
    b.follow(a).replays(a.position())
    b.sql("alter system set recovery_min_apply_delay = 1")
    b.follow()
    writers = Writers(a).commit().stop()

    group.state()
    group.take_over(b)
    assert_complete(b, writers)
    assert "planted code runs" not in a.log() + b.log()


def the_demo_loses_rows_only_without_the_group():
    lines = run_as_self("outrigger-pg demo").splitlines()
    without, with_group = [int(line.split()[1]) for line in lines if "=>" in line]
    assert without > 0 and with_group == 0 and len(lines) <= 30, lines


if __name__ == "__main__":
    main([case for name, case in list(globals().items()) if name.count("_") > 4])

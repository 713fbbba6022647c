"""What `take-over` refuses, checks beforehand and undoes. .ci/soak runs these."""

import signal
from pathlib import Path

from failovers import assert_complete, assert_refused, protected
from lab import NAMES, Party, Writers, main, run, until


def go_on_alone(group, survivor):
    lost = ",".join(it.address for it in group.nodes if it != survivor)
    group.kill()
    group.nodes = [survivor.start()]
    until(lambda: group.administer(f"force-primary --lost {lost} --accept-data-loss"),
          what="the survivor has started a generation")
    group.configure()


def a_check_finds_what_would_fail_and_leaves_no_trace():
    group, a, b = protected(size=1)
    run(f"""echo "primary_conninfo = 'host={a.host} password=secret'" >>b/postgresql.auto.conf
        touch b/standby.signal""")
    b.configure(log_statement="ddl").start()
    settings = run("sort b/postgresql.auto.conf")
    writers = Writers(a, 1, pause=0.05)
    group.shows("a failover is untried")

    b.sql("select pg_create_physical_replication_slot('s' || n) from generate_series(1, 10) n")
    group.shows("no free slot")
    assert "no free slot" in group.take_over(b, code=1)
    group.take_over(b, "--check", 1)
    b.sql("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
    group.shows("must be repeated: the standby has no free slot")

    run("chmod 500 b/pg_replslot")
    assert "cannot create a slot" in group.take_over(b, "--check", 2)
    run("chmod 700 b/pg_replslot")

    run("chmod 400 b/postgresql.auto.conf")
    assert "ALTER SYSTEM fails" in group.take_over(b, "--check", 1)
    group.shows("ALTER SYSTEM fails")
    run("chmod 600 b/postgresql.auto.conf")

    b.sql("select pg_wal_replay_pause()")
    assert "paused or delayed" in group.take_over(b, "--check", 1)
    group.shows("replay is paused")
    assert b.sql("select pg_is_wal_replay_paused()")
    b.sql("select pg_wal_replay_resume()")
    group.shows("must be repeated")

    assert "can take over" in group.take_over(b, "--check")
    group.ask("state --wait 120")
    assert run("sort b/postgresql.auto.conf") == settings
    assert not b.sql("select count(*) from pg_replication_slots")
    assert "password=secret" not in b.log()
    writers.commit(5)


def a_standby_with_a_lower_limit_than_its_primary_is_reported_and_never_shut_down():
    group, a, b = protected(size=1)
    b.follow(a)
    group.shows("protected", 0)

    # The administrator's pause hides the record that raises the limit until take-over resumes.
    b.sql("select pg_wal_replay_pause()")
    a.stop()
    a.configure(max_locks_per_transaction="500").start()
    writers = Writers(a).commit().stop()
    group.shows("max_locks_per_transaction = ")
    a.kill()

    for options in "--promote", "--promote", "--check":
        assert "would shut it down" in group.take_over(b, options, 1)
        assert b.sql("select pg_is_in_recovery()")

    b.stop()
    group.take_over(b.configure(max_locks_per_transaction="500").start())
    assert_complete(b, writers)


def take_over_despite(blocked):
    group, a, b = protected(size=1)
    a.sql("create table report as select generate_series(1, 1000) n")
    b.configure(max_standby_streaming_delay="-1").follow(a).replays(a.position())
    report = b.connect()
    report.cursor().execute("begin isolation level repeatable read; select * from report")
    bystander = b.connect()

    a.sql(blocked)
    a.sql("vacuum report")
    writers = Writers(a).commit().stop()
    a.kill()
    run("""echo "default_transaction_isolation = serializable" >>b/postgresql.conf""")
    b.process.send_signal(signal.SIGHUP)

    group.take_over(b)
    assert_complete(b, writers)
    bystander.cursor().execute("select")


def a_serializable_standby_takes_over_while_a_report_holds_a_lock():
    take_over_despite("truncate report")


def a_serializable_standby_takes_over_while_a_report_holds_a_snapshot():
    take_over_despite("delete from report")


def a_check_fails_if_the_standby_cannot_log_in_to_the_group():
    group, a, b = protected(size=1)
    # libpq refuses a key that others can read.
    run("cp -r tls/operator-ann open; chmod 644 open/identity.pem")
    b.follow(a).replays(a.position())
    assert "read the certificate" in group.take_over(b, "--check --tls open --timeout 5", 1)
    Writers(a).commit().stop()
    b.replays(a.position())


def a_take_over_that_fails_after_the_fence_lifts_it():
    group, a, b = protected(size=1)
    # The standby gets the log up to the first target from an archive, and nothing after that.
    run("mkdir archive; chmod 400 b/postgresql.auto.conf")
    b.configure(restore_command="cp ../archive/%f %p", wal_retrieve_retry_interval="100ms").follow()
    Writers(a).commit().stop()
    command = Party("command").spawn(
        f"outrigger-pg --config node0.toml take-over --standby host={b.host} --timeout 600")
    until(lambda: b.sql("select count(*) from pg_replication_slots"), what="the target is read")
    a.write_alone(10)
    last = a.sql("select pg_walfile_name(pg_switch_wal())")
    writers = Writers(a).commit()
    for file in sorted(Path("a/pg_wal").glob("?" * 24)):
        if file.name <= last:
            run(f"cp {file} new; mv new archive/{file.name}")

    until(lambda: "fenced" in command.log(), what="the primary is fenced")
    group.restart()
    assert command.process.stop(signal.SIGINT) == 130
    assert "leaves no fence" in command.log()
    assert not b.sql("select count(*) from pg_replication_slots")
    writers.commit()


def a_take_over_goes_on_while_the_group_switches_over():
    group, a, b = protected()
    writers = Writers(a).commit()
    a.kill()
    b.follow()
    peers = [it.address for it in group.nodes]
    switch = f"outrigger group --peers {','.join(peers)} --tls tls/operator-ann switchover --to $it"
    switcher = Party("switcher").spawn(
        f"sh -c 'while :; do for it in {' '.join(peers)}; do {switch} && echo moved; done; done'")

    for turn in range(1, 7):
        until(lambda: switcher.log().count("moved") >= turn, what="the group has switched over")
        group.take_over(b, "")
        group.ask("unfence")
    group.take_over(b)
    switcher.kill()
    assert_complete(b, writers)


def a_change_that_only_a_node_without_a_majority_saw_stops_a_take_over():
    group, a, b = protected()
    Writers(a).commit().stop()
    last = group.mirror()
    others = set(group.nodes) - {last}
    for node in others:
        node.kill()
    a.configure(synchronous_standby_names="")
    until(lambda: "withdrawing the guarantee" in last.log(), what="the node has seen the change")
    a.kill()
    for node in others:
        node.start()
    until(lambda: (it := group.state())["mode"] and not it["guarantee"], what="the guarantee is gone")
    assert "on the primary synchronous_standby_names" in group.take_over(b.follow(), code=1)


def a_change_that_only_the_standby_shows_stops_a_take_over():
    group, a, b = protected(size=1)
    group.kill()
    for server in a, b.follow():
        server.configure(synchronous_standby_names="")
    writers = Writers(a).commit()
    a.kill()
    group.restart()
    assert "the standby's synchronous_standby_names" in group.take_over(b, code=1)
    group.take_over(b, "--promote --accept-data-loss")
    assert writers.lost(b)


def a_change_while_no_node_ran_stops_a_take_over():
    group, a, b = protected(size=1)
    group.kill()
    writers = Writers(a.configure(synchronous_standby_names="")).commit(5)
    a.kill()
    group.restart()
    assert "was restarted" in group.take_over(b.follow(), code=1)
    group.shows("was restarted")

    # The change is taken back, but the group cannot fetch what it has missed.
    group.ask("fence")
    a.configure(synchronous_standby_names=NAMES).start()
    group.shows("the server is fenced")
    a.kill()
    until(lambda: "known to wait for it only from" in group.take_over(b, "--promote --timeout 2", 1),
          what="the standby has all of the group's log, and is refused")

    group.ask("unfence")
    later = assert_complete(a.start(), writers)
    group.take_over(b)
    assert_complete(b, writers, later)


def a_change_just_before_a_take_over_stops_it():
    group, a, b = protected(size=1, takeover="20s")
    b.follow(a).replays(a.position())
    a.configure(synchronous_standby_names="")
    assert "nothing was changed" in group.take_over(b, code=1)


def a_primary_that_restarts_as_a_standby_after_a_power_cut_takes_over():
    group, a = protected(1)
    writers = Writers(a).commit()
    group.kill()
    a.write_alone(100_000)
    a.kill()
    a.follow()
    group.restart()
    group.shows("every acknowledged commit is in the group")
    group.take_over(a)
    assert_complete(a, writers)


def a_primary_that_has_locked_the_group_out_stops_a_take_over():
    group, a, b = protected(size=1)
    a.sql("alter role outrigger password 'another'")
    a.stop()
    a.start()
    group.shows("locked out")
    a.kill()
    assert "could not be read" in group.take_over(b.follow(), code=1)


def a_primary_to_which_the_group_refuses_to_log_in_stops_a_take_over():
    group, a, b = protected(size=1)
    a.stop()
    run("sed -i s/scram-sha-256/password/ a/pg_hba.conf")
    a.start()
    group.shows("locked out")
    assert "could not be read" in group.take_over(b.follow(), code=1)


def a_primary_that_restarts_as_a_standby_without_the_name_withdraws_the_guarantee():
    group, a = protected(1, size=1)
    a.stop()
    before = len(group.nodes[0].log())
    a.configure(synchronous_standby_names="").follow()
    until(lambda: "does not name the group" in group.nodes[0].log()[before:],
          what="the group has recorded it")


def a_new_generation_allows_no_take_over_until_it_has_caught_up():
    group, a, b = protected()
    survivor = group.mirror()
    survivor.stop()
    writers = Writers(a).commit()
    a.kill()
    b.follow()
    go_on_alone(group, survivor)
    assert "has lost its majority" in group.take_over(b, code=1)
    group.shows("take-over needs --accept-data-loss")

    later = assert_complete(a.start(), writers)
    group.protect(a).take_over(b)
    assert_complete(b, writers, later)


def a_new_generation_that_has_missed_a_failover_refuses_the_old_primary():
    group, a, b = protected()
    survivor = group.mirror()
    survivor.stop()
    group.take_over(b.follow())
    writers = Writers(b).commit()
    b.kill()
    go_on_alone(group, survivor)
    waiting = assert_refused(group, a, "may have forgotten a failover")
    a.rewind(b.start())
    assert_complete(b, writers)
    assert not waiting.rows


def a_new_generation_goes_on_without_a_lost_server_when_it_is_told_to():
    group, a, b = protected()
    go_on_alone(group, group.mirror())
    waiting = assert_refused(group, a, "run `outrigger-pg unfence --")
    group.ask("unfence")
    waiting.commit()


if __name__ == "__main__":
    main([case for name, case in list(globals().items()) if name.count("_") > 4])

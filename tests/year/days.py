"""The events of a year. Each finds a healthy cluster under load, and `recover` follows it."""

import contextlib
import os
import sys
import time
from pathlib import Path
from signal import SIGCONT, SIGHUP, SIGKILL, SIGSTOP, SIGTERM

from harness import Process, eventually, on_host, run
from machines import INODES, Machine

DAYS = []
day = DAYS.append


def last_a_while(cluster):
    time.sleep(cluster.random.uniform(0.2, 3))


@contextlib.contextmanager
def dropped(machine, packets=""):
    machine.run('nft add table inet t; nft "add chain inet t c { type filter hook input priority 0; }"')
    machine.run(f"nft add rule inet t c iif eth0 {packets} drop")
    yield
    machine.run("nft delete table inet t")


@day
def a_process_dies(cluster):
    os.kill(cluster.random.choice(cluster.replicas(cluster.random.randrange(-1, 4)))["pid"], SIGKILL)
    last_a_while(cluster)


@day
def a_host_reboots(cluster):
    machine = cluster.any_machine()
    machine.agent.stop(SIGTERM)
    last_a_while(cluster)
    machine.boot()


@day
def several_hosts_crash(cluster):
    machines = cluster.random.sample(cluster.machines, cluster.random.choice([2, 3, 4, 4]))
    for machine in machines:
        machine.power_off()
    for machine in machines:
        time.sleep(cluster.random.random())
        machine.boot()


@day
def an_agent_restarts_without_its_small_files(cluster):
    machine = cluster.any_machine()
    run(f"find {machine.disk} -ignore_readdir_race -regex '.*\\(/lock\\|[.]pid\\)' -delete")
    machine.agent.stop(SIGHUP)
    machine.boot()


@day
def a_machine_is_replaced_in_place(cluster):
    machine, standby = cluster.any_machine(), cluster.catalog_machine("mirror")
    has_coordinator = machine is cluster.catalog_machine("primary")
    machine.power_off()
    if has_coordinator:
        cluster.type(f"standby activate --standby {standby.name}:7000 -a")
    last_a_while(cluster)
    machine.erase()
    machine.boot()


@day
def a_host_is_replaced_by_another(cluster):
    old, new = cluster.random.choice(cluster.machines[2:]), Machine(cluster.machines[-1].number + 1)
    old.power_off()
    cluster.machines.append(new)
    cluster.publish()
    cluster.type(f"cert tls --host {new.name}")
    new.boot()
    eventually("its replicas are out", lambda: not any(
        it["in_sync"] for at in range(4) for it in cluster.replicas(at) if it["host"] == old.name))
    cluster.type(f"recover -p {new.name} --cluster cluster.toml -a")
    cluster.type(f"remove-host {old.name} -a")
    cluster.machines.remove(old)
    old.discard()


@day
def the_standby_is_activated(cluster):
    old, new = cluster.catalog_machine("primary"), cluster.catalog_machine("mirror")
    old.power_off()
    cluster.type(f"standby activate --standby {new.name}:7000 -a")
    last_a_while(cluster)
    old.boot()


@day
def a_machine_is_restored_from_a_disk_snapshot(cluster):
    machine = cluster.any_machine()
    machine.signal_all(SIGSTOP)
    run(f"sync -f {machine.disk}; cp -a {machine.disk} disk-snapshot")
    machine.signal_all(SIGCONT)
    last_a_while(cluster)
    cluster.recover()
    machine.power_off()
    machine.erase()
    run(f"cp -a disk-snapshot/. {machine.disk}; rm -r disk-snapshot")
    machine.boot()


@day
def all_addresses_change(cluster):
    cluster.type("stop -a")
    subnet = cluster.random.randrange(1, 255)
    for machine in cluster.machines:
        machine.set_subnet(subnet)
    cluster.publish()
    cluster.type("start --cluster cluster.toml")


@day
def the_cluster_file_gets_other_addresses(cluster):
    for field in "address", "name":
        cluster.type("stop -a")
        subnet = cluster.random.randrange(1, 255)
        for machine in cluster.machines:
            machine.set_subnet(subnet)
        cluster.publish(field)
        cluster.type("start --cluster cluster.toml --readdress")
        cluster.recover()


@day
def half_of_the_voters_are_lost_for_good(cluster):
    coordinator = cluster.catalog_machine("primary")
    pairs = [{it["host"] for it in cluster.replicas(content)} for content in range(4)]
    # No content has both of its replicas on these two.
    lost = [it for it in cluster.machines if {it.name, coordinator.name} in pairs]
    names = ",".join(it.name for it in lost)
    for machine in lost:
        machine.signal_all(SIGSTOP)
    for machine in lost:
        machine.power_off()
        machine.erase()
    cluster.type(f"standby activate --lost {names} -a")
    for machine in lost:
        machine.boot()
    cluster.recover()


@day
def names_do_not_resolve(cluster):
    saved = [it.disk / "agent/addresses.json" for it in cluster.machines]
    eventually("the agents know yesterday's addresses", lambda: all(
        file.exists() and it.address in file.read_text() for file in saved for it in cluster.machines))
    Path("hosts").write_text("")
    with dropped(cluster.any_machine()):
        last_a_while(cluster)
    machine = cluster.any_machine()
    machine.power_off()
    machine.boot()
    cluster.recover()
    cluster.publish()


@day
def a_firewall_closes_udp(cluster):
    with dropped(cluster.any_machine(), "meta l4proto udp"):
        last_a_while(cluster)
        cluster.type(f"switchover --content {cluster.random.randrange(4)} -a")


@day
def a_firewall_closes_tcp(cluster):
    machine = cluster.random.choice(cluster.machines[2:])
    with dropped(machine, "meta l4proto tcp"):
        eventually("its primaries are replaced", lambda: not any(
            it["role"] == "primary" for at in range(4) for it in cluster.replicas(at)
            if it["host"] == machine.name))


@day
def a_disk_is_full(cluster):
    machine = cluster.any_machine()
    run(f"cd {machine.disk}; fallocate -l 3G filler || cat /dev/zero > filler2 || true")
    last_a_while(cluster)
    if cluster.random.random() < 0.5:
        machine.power_off()
        machine.boot()
        last_a_while(cluster)
    run(f"rm {machine.disk}/filler*")


@day
def a_disk_has_no_inodes(cluster):
    machine = cluster.any_machine()
    run(f"mkdir {machine.disk}/filler; cd {machine.disk}/filler; ! touch {{1..{INODES}}}")
    last_a_while(cluster)
    machine.power_off()
    machine.boot()
    last_a_while(cluster)
    said = cluster.type("state -e", may_fail=True).stdout
    run(f"rm -r {machine.disk}/filler")
    assert "disk is full" not in said or "df -i" in said, said


@day
def two_disks_are_swapped(cluster):
    machine = cluster.random.choice(cluster.machines[2:])
    one, other = (it["datadir"] for at in range(4) for it in cluster.replicas(at)
                  if it["host"] == machine.name)
    swap = f"mv {one} {one}.old; mv {other} {one}; mv {one}.old {other}"
    machine.power_off()
    run(swap)
    machine.boot()
    eventually("`state -e` names the cause",
               lambda: "holds another instance" in cluster.type("state -e", may_fail=True).stdout)
    machine.power_off()
    run(swap)
    machine.boot()


@day
def a_disk_hangs(cluster):
    disk = cluster.any_machine().disk
    run(f"fsfreeze -f {disk}; trap 'fsfreeze -u {disk}' EXIT; sleep {cluster.random.uniform(1, 5)}")


@day
def the_coordinators_disk_hangs(cluster):
    disk, standby = cluster.catalog_machine("primary").disk, cluster.catalog_machine("mirror")
    run(f"fsfreeze -f {disk}")
    try:
        advice = f"outrigger standby activate --standby {standby.name}:7000"
        eventually("`state -e` names the way out",
                   lambda: advice in cluster.type("state -e", may_fail=True).stdout)
        cluster.type(f"standby activate --standby {standby.name}:7000 -a")
        last_a_while(cluster)
    finally:
        run(f"fsfreeze -u {disk}")


@day
def another_program_takes_a_port(cluster):
    machine = cluster.random.choice(cluster.machines[2:])
    replica = next(it for at in range(4) for it in cluster.replicas(at) if it["host"] == machine.name)
    cluster.type(f"stop --host {machine.name} -a")
    port = replica["addresses"][0].rpartition(":")[2]
    code = f"import signal, socket; held = socket.create_server(('', {port})); print(); signal.pause()"
    holder = Process.listening(on_host(machine.name, [sys.executable, "-uc", code]))

    said = cluster.type("recover -a --timeout 3", may_fail=True).stdout
    holder.kill_family()
    assert "the port is taken" in said, said


@day
def a_vote_is_taken_and_given(cluster):
    machine = cluster.any_machine()
    cluster.type(f"votes --take {machine.name}")
    last_a_while(cluster)
    cluster.type(f"votes --give {machine.name}")


@day
def a_certificate_is_renewed(cluster):
    cluster.type(f"cert tls --host {cluster.any_machine().name}")


@day
def a_host_is_maintained(cluster):
    machine = cluster.any_machine()
    cluster.type(f"stop --host {machine.name} -a")
    machine.agent.stop(SIGTERM)
    machine.boot()
    cluster.type(f"start --host {machine.name}")


@day
def the_program_is_replaced(cluster):
    cluster.install()
    machine = cluster.any_machine()
    cluster.type(f"restart --host {machine.name} -a")
    machine.agent.stop(SIGHUP)
    machine.boot()


def two_hosts_are_added(cluster):
    """The last day: the others count on four contents."""
    last = cluster.machines[-1].number
    added = [Machine(last + 1), Machine(last + 2)]
    cluster.machines += added
    cluster.publish()
    for machine in added:
        cluster.type(f"cert tls --host {machine.name}")
        machine.boot()
    cluster.type("expand cluster.toml -a")

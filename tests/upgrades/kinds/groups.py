"""Groups with each kind of state, and their archives."""

import shutil

import archives
from archives import Archive
from builds import has_owned_state
from expectations import expect, same, value
from group import Group, find_primary
from kind import Kind


def fill_with_snapshots(group):
    """Leaves rows that only the snapshots have, and rows that only the log has."""
    group.fill("a", 120)
    group.outgrow_the_log()
    for node in group.ready().replicas():
        node.ask("snapshot")
    group.fill("b", 20)
    group.compare()


def check_members(group):
    found = sorted(group.replicas()[0].ask("members"))
    same("the members", found, [group.address(n) for n in sorted(group.nodes)])


def summary(expected):
    return f"{len(expected['rows'])} rows, client sessions and a token"


def store_stopped(lab):
    """Node 4 has replaced node 1."""
    group = Group(lab).start(1, 2, 3).init()
    fill_with_snapshots(group)

    group.start(4, peers=[group.address(2), group.address(4)])
    group.administer("add-node", group.address(4))
    group.ready().administer("remove-node", group.address(1))
    group.nodes.pop(1).stop()
    shutil.rmtree(group.dir / "1")

    group.fill("c", 10)
    group.compare()
    group.stop()
    return group.contents()


def check_stopped(lab, expected):
    group = Group(lab, peers=(2, 3, 4)).adopt(expected).start(2, 3, 4)
    group.exercise()
    check_members(group)
    return summary(expected)


def with_witness(lab, **settings):
    group = Group(lab, replicas=2, **settings)
    group.witnesses = {3}
    return group


def store_killed(lab):
    """Two replicas and a witness, which has only its vote and its id."""
    group = with_witness(lab, min_in_sync=1).start(1, 2, 3).init()
    fill_with_snapshots(group)
    return group.contents()


def check_killed(lab, expected):
    """The failover needs the recorded `min_in_sync` of 1, which was the default until 0.2."""
    group = with_witness(lab).adopt(expected).start(1, 2, 3)
    group.exercise()
    check_members(group)
    same("the role of node 3", group.role(3), "Witness")
    return summary(expected)


def link_volume(lab, data_dir, part):
    """Gives `wal/` or `store/` of a new data directory a volume of its own."""
    volume = lab.data / "volumes" / f"{data_dir.name}-{part}"
    volume.mkdir(parents=True)
    data_dir.mkdir(0o700, parents=True, exist_ok=True)
    (data_dir / part).symlink_to(volume)


def volume_ids(lab):
    files = lab.data.glob("volumes/*/*/id")
    return {str(file.relative_to(lab.data)): file.read_text() for file in files}


def store_on_disk(lab):
    """Node 1 has a volume for its log, and node 2 one for its log and one for its store."""
    group = Group(lab, "disk")
    for n, part in [(1, "wal"), (2, "wal"), (2, "store")]:
        link_volume(lab, group.dir / str(n), part)

    fill_with_snapshots(group.start(1, 2, 3).init())
    same("the number of volume ids", len(volume_ids(lab)), 3)
    return group.contents() | {"volumes": volume_ids(lab)}


def check_on_disk(lab, expected):
    Group(lab, "disk").adopt(expected).start(1, 2, 3).exercise()
    same("the volume ids", volume_ids(lab), expected["volumes"])
    return f"{summary(expected)}; 3 volumes"


def start_with_port_0(lab):
    address = f"{lab.host(1)}:0"
    return Group(lab).start(1, address=address, peers=[address])


def store_single(lab):
    """One node, which has chosen its port and must keep it."""
    group = start_with_port_0(lab).init()
    group.fill("a", 20)
    members = group.nodes[1].ask("members")
    group.stop()

    # ae661369 does not store the port, and chooses another at each start.
    has_port = (group.dir / "1/vote/port").exists()
    return group.contents() | {"members": members if has_port else None}


def check_single(lab, expected):
    count = len(expected["rows"])
    for prefix in ["upgraded", "restarted"]:
        group = start_with_port_0(lab).adopt(expected)
        group.compare()
        group.fill(prefix, 5)

        members = group.nodes[1].ask("members")
        same("the members", members, expected["members"] or members)
        find_primary(lab, members)

        group.stop()
        expected = group.contents() | {"members": members}
    return f"{count} rows; the node keeps its port"


def store_new(lab):
    """Three nodes that wait for their bootstrap. Their peers may have recorded their ids."""
    group = Group(lab).start(1, 2, 3)
    for node in group.nodes.values():
        node.ask("status")
    group.stop()
    return [(group.dir / f"{n}/vote/instance").read_text().split()[0] for n in (1, 2, 3)]


def check_new(lab, ids):
    group = Group(lab).start(1, 2, 3).init()
    for node, instance in zip(group.nodes.values(), ids):
        # Only its log shows the id of a node.
        expect(instance in node.log.read_text(), f"{node.name} has not kept the id {instance}")

    group.fill("a", 5)
    group.exercise()
    return "3 nodes keep their ids, and are bootstrapped"


def store_archived(group, archive, last_value="last"):
    """Returns the contents at a restore point, at a time, and at the end."""
    group.start(1, 2, 3).init()
    fill_with_snapshots(group)
    group.mark("middle")
    targets = {"middle": group.contents()}

    archive.take_snapshot()
    group.fill("c", 10)
    targets[archives.now()] = group.contents()
    # This separates the next write from that time by an upload.
    group.mark("after-the-time")

    group.fill("d", 10)
    group.write("last", last_value)
    group.mark("end")
    group.compare()
    return targets | {"latest": group.contents()}


def restoring_group(lab, kind, archive, target, name="restored", **settings):
    """Returns a group that takes its first state from an archive, and has only node 9."""
    restore = {"from": archive.url, "to": target}
    if archive.key_file:
        restore["key_file"] = str(archive.key_file)
    return Group(lab, kind, name, peers=[9], restore=restore, **settings)


def check_restores(source, archive, targets):
    lab = source.lab
    settings = {key: it for key, it in source.settings.items() if key == "max_command_bytes"}

    with archive.only_read():
        expect("middle" in archive.backup("list"), "`backup list` lacks the restore point")
        archive.backup("verify")

        for target, contents in targets.items():
            name = f"restored-{len(list(lab.data.glob('restored-*')))}"
            group = restoring_group(lab, source.kind, archive, target, name, **settings)
            group.adopt(contents).start(9).init().compare()
            group.compare_sessions()
            group.fill("restored", 2)
            group.stop()


def check_archived(group, archive, targets):
    check_restores(group, archive, targets)

    with archive.only_extended():
        group.adopt(targets["latest"]).start(1, 2, 3).exercise()
        group.mark("upgraded")
        group.stop()

    # `end` names the state that was the latest before the upgrade.
    targets["end"] = targets.pop("latest")
    check_restores(group, archive, targets | {"upgraded": group.contents()})
    return f"{summary(targets['end'])}; restored before and after the upgrade"


def with_archive(lab, archive):
    return Group(lab, compress="on", **archive.settings())


def store_with_archive(lab):
    archive = Archive(lab, is_encrypted=True).create()
    group = with_archive(lab, archive)
    targets = store_archived(group, archive)
    group.stop()
    return targets


def check_with_archive(lab, targets):
    archive = Archive(lab, is_encrypted=True)
    return check_archived(with_archive(lab, archive), archive, targets)


def with_owned_state(lab, archive):
    tls = {"secret_file": str(lab.data / "secret")}
    settings = {"join": "replica", "tls": tls, "max_command_bytes": 8 << 20}
    return Group(lab, "owned", peers=[1], **settings, **archive.settings())


def store_owned(lab):
    """CBOR, a secret, nodes that have added themselves, and a command that is logged in parts."""
    archives.write_key(lab.data / "secret")
    archive = Archive(lab).create()
    group = with_owned_state(lab, archive)
    targets = store_archived(group, archive, last_value=value("large", 2_500_000))
    lab.until("all nodes vote", lambda: "Learner" not in map(group.role, group.nodes))

    for marker in ["value-owned", "snapshot-taken"]:
        expect((group.dir / "1" / marker).exists(), f"there is no marker `{marker}`")
    return targets


def check_owned(lab, targets):
    archive = Archive(lab)
    return check_archived(with_owned_state(lab, archive), archive, targets)


def lacks_owned_state(checkout):
    return None if has_owned_state(checkout) else "it has no `ExternalStateMachine`"


KINDS = [
    Kind("group-owned", 3, store_owned, check_owned, obstacle=lacks_owned_state),
    Kind("group-archive", 4, store_with_archive, check_with_archive),
    Kind("group-stopped", 5, store_stopped, check_stopped),
    Kind("group-killed", 6, store_killed, check_killed),
    Kind("group-on-disk", 7, store_on_disk, check_on_disk),
    Kind("group-single", 8, store_single, check_single),
    Kind("group-new", 9, store_new, check_new),
]

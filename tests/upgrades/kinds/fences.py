"""Groups after a forced recovery. A node that forgets its fence commits in the old generation."""

from expectations import Fatal, Fault, expect
from group import Group
from kind import Kind


def is_left_out(node):
    return "Readmission" in node.ask("status")["why"]


def commits(node):
    try:
        node.ask("write", [["lost", "x"], None])
    except Fatal:
        raise
    except Fault:
        return False
    return True


def start_old_generation(lab):
    """Starts nodes 2 and 3 without node 1, which would remind them of the forced recovery."""
    return Group(lab, write_timeout="2s").start(2, 3)


def store_fenced(lab):
    """Node 1 has gone on alone. Node 2 has returned and learned of that, and node 3 has not."""
    group = Group(lab).start(1, 2, 3).init()
    group.fill("a", 20)
    group.compare()
    group.kill()

    lost = f"{group.address(2)},{group.address(3)}"
    group.start(1).administer("force-primary", "--lost", lost, "--accept-data-loss")
    group.fill("b", 20)

    group.start(2)
    lab.until("node 2 is left out", lambda: is_left_out(group.nodes[2]))
    group.nodes.pop(2).stop()
    return group.contents()


def store_overlooked(lab, expected):
    """The old generation runs without node 1, on the directories of the previous release.

    This release may itself overlook the fence, as 3212d60e does. Its nodes then elect a primary and
    commit, and later releases must honour the fence all the same.
    """
    old = start_old_generation(lab)
    node = old.nodes[2]
    lab.until("node 2 is left out or commits", lambda: is_left_out(node) or commits(node))
    old.kill()

    return go_on(lab, expected).contents()


def go_on(lab, expected):
    group = Group(lab).adopt(expected).start(1)
    group.compare()
    group.fill("c", 5)
    return group


def store_fenced_twice(lab, expected):
    """Node 2 meets node 1 again, and so may have a fence from each release."""
    group = go_on(lab, expected).start(2)
    lab.until("node 2 is left out", lambda: is_left_out(group.nodes[2]))
    group.nodes.pop(2).stop()
    return group.contents()


def store_readmitted(lab, expected):
    """Nodes 2 and 3 are added again, and the previous release's fence may still be on the disk."""
    group = go_on(lab, expected)
    for n in (2, 3):
        group.start(n).administer("add-node", group.address(n))
        group.ready()

    group.fill("d", 5)
    group.compare()
    return group.contents()


def check_readmitted(lab, expected):
    # Node 3 has a majority only if the vote of node 2 counts.
    group = Group(lab).adopt(expected).start(2, 3)
    group.compare()
    group.start(1).exercise()
    return f"{len(expected['rows'])} rows; a fence that was lifted stays lifted"


def check_fenced(lab, expected):
    # The second start reads whatever the first has made of the fence.
    for _ in range(2):
        old = start_old_generation(lab)
        node = old.nodes[2]
        lab.until("node 2 is left out or commits", lambda it=node: is_left_out(it) or commits(it))
        expect(is_left_out(node), "node 2 has forgotten its fence, and commits with node 3")
        expect(not commits(old.nodes[3]), "node 3 commits in the old generation")
        old.kill()

    Group(lab).adopt(expected).start(1).exercise()
    return f"{len(expected['rows'])} rows; the old generation stays fenced"


KINDS = [
    Kind("group-fenced", 10, store_fenced, check_fenced),
    Kind("fence-overlooked", 10, store_overlooked, check_fenced, source="group-fenced"),
    Kind("fence-repeated", 10, store_fenced_twice, check_fenced, source="group-fenced"),
    Kind("fence-lifted", 10, store_readmitted, check_readmitted, source="group-fenced"),
]

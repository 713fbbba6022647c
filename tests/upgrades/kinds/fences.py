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


def use_fenced(lab, expected):
    """Runs the previous release's directories, so that they have the files of both releases.

    This release may itself overlook the fence, as 3212d60e does. Its nodes then elect a primary and
    commit, and later releases must honour the fence all the same.
    """
    old = start_old_generation(lab)
    node = old.nodes[2]
    lab.until("node 2 is left out or commits", lambda: is_left_out(node) or commits(node))
    old.kill()

    group = Group(lab).adopt(expected).start(1)
    group.compare()
    group.fill(f"after{len(group.replies)}-", 5)
    return group.contents()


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
    Kind("group-inherited", 11, store_fenced, check_fenced, continue_from=use_fenced),
]

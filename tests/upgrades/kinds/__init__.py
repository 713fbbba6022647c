"""Every kind of stored data, by name."""

from kinds import (
    clusters,
    examples,
    fences,
    groups,
    interruptions,
    logs,
    postgresql,
    sqlite,
    warehouse,
)

# The slow ones come first, so that none runs alone at the end.
MODULES = [warehouse, clusters, interruptions, postgresql, groups, sqlite, fences, examples, logs]
ALL = [kind for module in MODULES for kind in module.KINDS]
KINDS = {kind.name: kind for kind in ALL}

assert len(KINDS) == len(ALL), "a name is repeated"
assert len({it.net for it in ALL}) == len({it.lab_name for it in ALL}), "a network is repeated"

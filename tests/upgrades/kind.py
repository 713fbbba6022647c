"""One kind of stored data."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Kind:
    """Released corpora depend on `name` and `net`, and on the paths and ports that `check` uses."""

    name: str
    # The third byte of its loopback addresses.
    net: int
    # `store(lab)` fills `lab.data`, and returns what must be found there, as JSON can hold it.
    # Whatever still runs then is killed.
    store: Callable
    # `check(lab, expected)` raises a `Fault`, or returns a summary of what it has compared.
    check: Callable
    # The directories below `lab.data` in which the stored data calls for a rebuild.
    rebuilt: tuple = ()
    # `obstacle(checkout)` returns why that release cannot store this kind, if it cannot.
    obstacle: Callable | None = None
    # The kind of the previous release's corpus on whose data `store(lab, expected)` continues.
    source: str | None = None

    @property
    def lab_name(self):
        return self.source or self.name

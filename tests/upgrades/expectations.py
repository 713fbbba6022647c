"""What a test expects, and how it fails."""

import hashlib


class Fault(Exception):
    """The product has not done what it must."""


class Fatal(Fault):
    """A fault that waiting cannot heal, such as the exit of a process."""


def expect(condition, otherwise):
    if not condition:
        raise Fault(otherwise)


def same(what, found, wanted):
    if found == wanted:
        return

    if isinstance(wanted, dict):
        missing = sorted(wanted.keys() - found.keys())
        extra = sorted(found.keys() - wanted.keys())
        changed = sorted(key for key in found.keys() & wanted.keys() if found[key] != wanted[key])
        raise Fault(
            f"{what}: of {len(wanted)} rows, {len(missing)} are missing and {len(changed)} differ, "
            f"and {len(extra)} others are there; the first is {(missing + changed + extra)[0]!r}"
        )
    raise Fault(f"{what}: found {str(found)[:200]}, and expected {str(wanted)[:200]}")


def unique_rows(pairs):
    """Returns the pairs as a dictionary, which alone would hide a row that is there twice."""
    rows = {}
    for key, text in pairs:
        expect(key not in rows, f"the row {key!r} is there twice")
        rows[key] = text
    return rows


def parse_rows(text):
    """Parses lines with a key, a tab and a value."""
    return unique_rows(line.split("\t", 1) for line in text.splitlines())


def value(key, size=100):
    """Returns a value that only this key has, and that compresses well."""
    return (hashlib.sha256(key.encode()).hexdigest()[:8] * (size // 8 + 1))[:size]

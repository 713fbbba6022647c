"""Archives in a directory."""

import contextlib
import fcntl
import hashlib
import secrets
import signal
from datetime import UTC, datetime

from expectations import same

# Manifests are replaced as an archive grows, but these objects are written once.
IMMUTABLE = ["log", "state", "index"]


def write_key(file):
    """Writes a key or a secret. Those in a corpus protect nothing."""
    file.touch(0o600)
    file.write_text(secrets.token_hex(32) + "\n")


def now():
    """Returns the present time, as the target of a restore."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class Archive:
    def __init__(self, lab, is_encrypted=False):
        self.lab = lab
        self.dir = lab.data / "archive"
        self.url = f"file://{self.dir}"
        self.key_file = lab.data / "archive.key" if is_encrypted else None

    def create(self):
        self.dir.mkdir()
        if self.key_file:
            write_key(self.key_file)
        return self

    def settings(self):
        """Returns the settings of a group or a cluster that writes to this archive."""
        settings = {"archive": self.url, "archive_interval": "1s"}
        return settings | ({"archive_key_file": str(self.key_file)} if self.key_file else {})

    def options(self):
        """Returns the options of a command that reads this archive."""
        return ["--from", self.url, *(["--key-file", self.key_file] if self.key_file else [])]

    def backup(self, *words):
        return self.lab.run("outrigger", "backup", *words, *self.options())

    def take_snapshot(self):
        """Without this, all rows would be in the log that follows the first, empty snapshot."""
        before = set(self.dir.glob("shards/*/state/*"))
        self.lab.retry("a snapshot is requested", lambda: self.backup("snapshot"))

        def is_uploaded():
            new = set(self.dir.glob("shards/*/state/*")) - before
            return {file.parents[1] for file in new} == set(self.dir.glob("shards/*"))

        self.lab.until("each shard has uploaded its state", is_uploaded)

    def objects(self):
        """Returns the hash and the time of each object, so that an equal copy shows as well."""
        return {
            str(file.relative_to(self.dir)): (
                hashlib.sha256(file.read_bytes()).hexdigest(),
                file.stat().st_mtime_ns,
            )
            for file in self.dir.rglob("*")
            if file.is_file()
        }

    @contextlib.contextmanager
    def only_read(self):
        """Fails if the block changes the archive in any way."""
        before = self.objects()
        yield
        same("the objects of an archive that was only read", self.objects(), before)

    @contextlib.contextmanager
    def only_extended(self):
        """Fails if the block changes or deletes an object that is written once.

        Only the time in which an archive is written counts towards `archive_keep`, so nothing has
        expired, however old the corpus is.
        """
        before = {name: it for name, it in self.objects().items() if is_immutable(name)}
        yield
        after = {name: it for name, it in self.objects().items() if name in before}
        same("the earlier objects of the archive", after, before)

    @contextlib.contextmanager
    def stalled(self, shard):
        """Makes readers wait for the log of a shard. Yields a function that says whether one does.

        A lease leaves an object as it is, and blocks each `open` for 45 s.
        """
        # The kernel tells the holder of a lease about a reader with this signal.
        signal.signal(signal.SIGIO, signal.SIG_IGN)

        with contextlib.ExitStack() as stack:
            log = self.dir / f"shards/{shard}/log"
            files = [stack.enter_context(open(path, "rb")) for path in log.iterdir()]
            for file in files:
                fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            yield lambda: any(fcntl.fcntl(it, fcntl.F_GETLEASE) != fcntl.F_WRLCK for it in files)


def is_immutable(name):
    return any(f"/{directory}/" in name for directory in IMMUTABLE)

"""What must hold after every check, beside the rows.

Replication hides a misread directory: its node calls it corrupt, fetches the rows from a peer, and
then serves them all.
"""

import os
import re

from expectations import Fault, expect, same

DAMAGE = r"corrupt|damaged|cannot be decoded|mismatch|quarantin|panicked|move .* away"
REBUILD = r"rebuil[dt]|base backup|sets?.aside"


class Watch:
    """Remembers the data of a lab as it was unpacked."""

    def __init__(self, lab):
        self.lab = lab
        self.set_aside = self.find_set_aside()
        # A rebuild replaces `wal/`. While the old directory is open, no other gets its inode.
        self.logs = {it: os.open(it, os.O_RDONLY) for it in lab.data.rglob("wal") if it.is_dir()}

    def find_set_aside(self):
        return set(self.lab.data.rglob("set-aside*"))

    def check(self, rebuilt):
        """Call this when no process runs. `rebuilt` has the directories that needed a rebuild."""
        self.check_messages(may_rebuild=bool(rebuilt))

        def is_kept(path):
            return not any(path.is_relative_to(directory) for directory in rebuilt)

        for path in filter(is_kept, self.find_set_aside() - self.set_aside):
            raise Fault(f"{path} has appeared")
        for path in filter(is_kept, self.logs):
            is_same = path.exists() and os.path.samestat(os.fstat(self.logs[path]), path.stat())
            expect(is_same, f"{path} was replaced or deleted")

        self.check_release_files()

    def check_messages(self, may_rebuild):
        self.lab.collect_logs()
        for log in sorted(self.lab.logs.glob("*.log*")):
            # A command that comes too early is told that a replica "is starting or being rebuilt".
            is_lenient = may_rebuild or log.name == "commands.log"
            alarms = DAMAGE if is_lenient else f"{DAMAGE}|{REBUILD}"

            for line in log.read_text(errors="replace").splitlines():
                # The paths contain the name of the kind.
                message = line.replace(str(self.lab.dir), "")
                expect(not re.search(alarms, message, re.IGNORECASE), f"{log.name}: {line[:400]}")

    def check_release_files(self):
        """Only this file makes an older release refuse a directory that it would misread."""
        version = self.lab.build.version()
        for directory in sorted(self.lab.used_dirs):
            file = directory / "release"
            expect(file.exists(), f"{file} is missing")
            same(file, file.read_text().strip(), version)

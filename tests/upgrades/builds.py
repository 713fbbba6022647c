"""The programs of a commit, and how to build them.

`builds.py COMMIT` prints a directory with the files of that commit and our keeper.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from expectations import Fatal

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).resolve()

EXAMPLES = ["accounts", "keeper", "mirror", "queue", "sqlite"]

# Replaces the keeper's module for a kind of state that a release lacks.
NO_SUCH_STATE = """pub(crate) fn run(_config: &str) -> Result<(), crate::Error> {
    Err("this release lacks that kind of state".into())
}
"""


class Build:
    """The debug build in a target directory of Cargo."""

    def __init__(self, target):
        self.debug = Path(target).resolve() / "debug"

    def path(self, program):
        path = self.debug / "examples" / program if program in EXAMPLES else self.debug / program
        if not path.exists():
            raise Fatal(f"{path} is missing; run `cargo test --workspace --no-run`")
        return path

    def version(self):
        words = subprocess.check_output([self.path("outrigger"), "--version"], text=True).split()
        return words[1]


def git(*words, cwd=REPOSITORY):
    return subprocess.check_output(["git", *words], cwd=cwd, text=True).strip()


def short_name(commit, cwd=REPOSITORY):
    """Returns the first eight digits of a commit's hash, which name its corpus."""
    return git("rev-parse", "--verify", f"{commit}^{{commit}}", cwd=cwd)[:8]


def export(commit):
    """Returns a directory with the files of a commit. It stays, so that a second build is quick."""
    checkout = TARGET / "upgrades" / commit
    checkout.mkdir(parents=True, exist_ok=True)
    files = subprocess.check_output(["git", "archive", commit], cwd=REPOSITORY)
    subprocess.run(["tar", "-xC", checkout], input=files, check=True)
    return checkout


def has_owned_state(checkout):
    return "ExternalStateMachine" in (checkout / "src/lib.rs").read_text()


def has_sqlite_state(checkout):
    return (checkout / "crates/sqlite").exists()


def install_keeper(checkout):
    """Gives a checkout our keeper, because its own may lack a request that the tests send."""
    keeper = checkout / "tests/upgrades/keeper"
    if not keeper.exists():
        keeper = checkout / "examples/keeper"

    shutil.copytree(HERE / "keeper", keeper, dirs_exist_ok=True)
    if not has_owned_state(checkout):
        (keeper / "owned.rs").write_text(NO_SUCH_STATE)
    if not has_sqlite_state(checkout):
        (keeper / "sqlite.rs").write_text(NO_SUCH_STATE)
    return checkout


def build(checkout):
    """Builds the programs of a checkout in its own `target/`."""
    install_keeper(checkout)

    target = checkout / "target"
    cargo = ["cargo", "build", "--workspace", "--bins", "--examples", "--locked"]
    subprocess.run([*cargo, "--target-dir", target], cwd=checkout, check=True)
    return Build(target)


if __name__ == "__main__":
    print(install_keeper(export(short_name(sys.argv[1]))))

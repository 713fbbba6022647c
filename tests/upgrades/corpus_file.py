"""The file that holds the corpus of a release.

`corpora/COMMIT.tar` has `manifest.json`, and `KIND.tar.xz` for each kind of data. That in turn has
the directory `data/`, and `expected.json` with what a check must find in it.
"""

import io
import json
import lzma
import subprocess
import tarfile

from builds import HERE

CORPORA = HERE / "corpora"
# The released commits, oldest first. Without this list, a corpus could go missing unnoticed.
RELEASES = HERE / "releases.txt"

MANIFEST = "manifest.json"
EXPECTED = "expected.json"


def releases():
    return RELEASES.read_text().split()


def pack(lab, expected):
    """Returns the data of a lab, with what must be found in it, as compressed bytes."""
    (lab.dir / EXPECTED).write_text(json.dumps(expected))

    # An archive reserves space with 3 MiB of random bytes, which nothing reads.
    for file in lab.data.rglob("reserve#*"):
        file.write_bytes(bytes(file.stat().st_size))

    # Most of a log's files are zeros, which would take longer to unpack than all the rest.
    for file in lab.data.rglob("*"):
        if file.is_file() and file.stat().st_size >= 1 << 20:
            subprocess.run(["fallocate", "--dig-holes", file], check=True)

    anonymous = ["--owner=0", "--group=0", "--numeric-owner"]
    tar = ["tar", "-cC", lab.dir, "--sparse", "--sort=name", *anonymous, EXPECTED, lab.data.name]
    # Replicas are nearly equal, so the dictionary has to span a whole one.
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 6, "dict_size": 64 << 20}]
    return lzma.compress(subprocess.check_output(tar), filters=filters)


def write(path, manifest, packed):
    members = {MANIFEST: json.dumps(manifest, indent=2).encode()}
    members |= {f"{kind}.tar.xz": contents for kind, contents in packed.items()}

    with tarfile.open(path, "x") as tar:
        for name, contents in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(contents)
            tar.addfile(member, io.BytesIO(contents))


class Corpus:
    def __init__(self, directory, commit):
        self.commit = commit
        self.path = directory / f"{commit}.tar"

    def read(self, name):
        with tarfile.open(self.path) as tar:
            return tar.extractfile(name).read()

    def manifest(self):
        return json.loads(self.read(MANIFEST))

    def unpack(self, kind, lab):
        """Fills the data directory of a lab, and returns what must be found in it."""
        tar = ["tar", "-xC", lab.dir, "--no-same-owner", "--same-permissions", "--warning=none"]
        subprocess.run(tar, input=lzma.decompress(self.read(f"{kind}.tar.xz")), check=True)

        file = lab.dir / EXPECTED
        expected = json.loads(file.read_text())
        file.unlink()
        return expected

#!/usr/bin/env bash
# Builds deploy/Containerfile on a local Debian system, and runs a cluster of one host in the image:
#   bash tests/package/container.sh PROGRAM SYSTEM      (as root)
# SYSTEM is a result of debootstrap, so no registry is needed. Needs buildah and dpkg-dev.
set -euo pipefail
deploy=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../deploy")
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
export BUILDAH_ISOLATION=chroot
buildah() { command buildah --root "$work/root" --runroot "$work/run" --storage-driver vfs "$@"; }

bash "$deploy/debian/build.sh" "$1" "$work/context" >/dev/null
base=$(buildah from scratch)
buildah add --quiet "$base" "$2" /
buildah commit --quiet --rm "$base" localhost/base >/dev/null
buildah build --build-arg BASE=localhost/base -f "$deploy/Containerfile" -t outrigger "$work/context"

cat >"$work/guest.sh" <<'END'
cd /var/lib/outrigger
printf 'data_dir = "%s/agent"\nlisten = "127.0.0.1:7070"\n' "$PWD" >agent.toml
cat >cluster.toml <<C
name = "container"
mirroring = "none"
segments_per_host = 1
coordinator = { host = "h1", data_dir = "$PWD/coordinator" }
data_dirs = ["$PWD/primary"]
host = [{ name = "h1", addresses = ["127.0.0.1"], agent = "127.0.0.1:7070" }]
C
outrigger agent --config agent.toml >agent.log 2>&1 &
trap 'kill $!; wait' EXIT
until grep -qs ^listening agent.log; do kill -0 $!; sleep 0.1; done
outrigger init cluster.toml -a
outrigger kv put user "$(id -u)"
[[ $(outrigger kv get user) == 7070 ]]
END
container=$(buildah from --pull-never localhost/outrigger)
export -f buildah
export work
unshare --net bash -ec 'ip link set lo up; buildah run "$0" bash -ec "$1"' \
  "$container" "$(<"$work/guest.sh")"
echo "ok: a cluster runs in the image"

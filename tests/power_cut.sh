#!/usr/bin/env bash
# Shuts real file systems down repeatedly while a log and a key-value store write to them. All acknowledged data must
# survive each time:
#   bash tests/power_cut.sh [--cycles N] [--seed S] [--fs ext4|xfs] [--early]        (as root; default 50 1, both)
# Prints one line per file system. Exit code 0: nothing was lost; 1: data was lost; 2: the test could not run.
# With --early the program acknowledges before anything is durable, and the test must detect losses.
# One writer appends in bulk, so that the log allocates segments instead of zeroing them; the line counts those power cuts.
# Needs loop devices, mkfs.ext4, mkfs.xfs and xfs_io. Each test loses the journal and the caches of the file system, but no
# data that reached the device, because the device is a file.
set -euo pipefail

# A mount namespace that another program creates would copy the mounts, and keep a shut-down file system alive.
if [[ -z ${POWER_CUT_ISOLATED:-} ]]; then
  unshare --mount true || exit 2
  POWER_CUT_ISOLATED=1 exec unshare --mount --propagation private bash "${BASH_SOURCE[0]}" "$@"
fi
cd "$(dirname "${BASH_SOURCE[0]}")/.."

cycles=50 seed=1 early='' systems=(ext4 xfs)
while [[ $# -gt 0 ]]; do
  case $1 in
    --cycles) cycles=$2 && shift 2 ;;
    --seed) seed=$2 && shift 2 ;;
    --fs) systems=("$2") && shift 2 ;;
    --early) early=early && shift ;;
    *) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit 2 ;;
  esac
done

# With the features of the whole workspace, so that the crates of the tests are not built again.
cargo build --quiet --locked --workspace --example power_cut || exit 2
program=${CARGO_TARGET_DIR:-target}/debug/examples/power_cut
home=$(mktemp -d)

# clean: unmounts the file system and removes all files.
clean() {
  umount "$home/mounted" 2>/dev/null || true
  rm -rf --one-file-system "$home"
}
trap clean EXIT

mkdir "$home/mounted"
code=0
for system in "${systems[@]}"; do
  image=$home/$system.img
  truncate -s 2G "$image"
  "mkfs.$system" -q "$image" || exit 2
  printf '%s: ' "$system"
  ended=0
  "$program" run "$image" "$home/mounted" "$cycles" "$seed" ${early:+"$early"} || ended=$?
  if [[ $ended -gt $code ]]; then code=$ended; fi
  rm -f "$image"
done
exit "$code"

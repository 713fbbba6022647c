#!/bin/bash
# The commands in "Two hosts" of docs/design/performance.md work as they are printed there, with a
# network namespace for each host. No speed is judged. Needs root, `ip` and `tc`.
#
#   bash tests/netns/two_hosts.sh DIRECTORY_OF_OUTRIGGER_BENCH
set -euo pipefail
PATH=$(realpath "$1"):$PATH
cd "$(dirname "$0")/../.."

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

section=$(sed -n '/^### Two hosts$/,/^##/p' docs/design/performance.md)
mapfile -t commands < <(grep '^outrigger-bench ' <<<"$section")
mapfile -t rows < <(grep '^| `' <<<"$section" | cut -d '`' -f 2)
((${#commands[@]} == 2 && ${#rows[@]} > 0)) || fail "the page lacks its two commands or its rows"

# shellcheck source=tests/netns/link.sh
source tests/netns/link.sh
home=$(mktemp -d)
trap 'remove_hosts; rm -rf "$home"' EXIT
mkdir "$home"/{near,far}

listen env -C "$home/far" bash -c "exec ${commands[0]}"
ip netns exec "$near" env -C "$home/near" bash -c "${commands[1]}" | tee "$home/table"

for row in "${rows[@]}"; do
    grep -Eq "^$row +[0-9.]*[1-9]" "$home/table" || fail "there is no figure for: $row"
done

kill "$listener"
wait "$listener" || fail "the mirror's side did not exit cleanly"
listener=
left=$(find "$home"/{near,far} -type f)
[ -z "$left" ] || fail "files were left behind: $left"
echo ok

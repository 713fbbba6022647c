#!/bin/bash
# Runs `outrigger-bench stream` over a link of 10 Gbit/s: two network namespaces and a veth pair with tbf on both ends.
# Needs root, `ip` and `tc`. The baseline figures use the same link.
#
#   bash tests/netns/stream_10g.sh [options of `outrigger-bench stream`, as --suite --only bulk --dir D]
#
# RATE: the rate of the link (default 10gbit). OUTRIGGER_BENCH: the binary (default target/release/outrigger-bench).
set -euo pipefail
cd "$(dirname "$0")/../.."

outrigger=${OUTRIGGER_BENCH:-target/release/outrigger-bench}
# shellcheck source=tests/netns/link.sh
source tests/netns/link.sh

dir=
for ((at = 1; at < $#; at++)); do
    [ "${!at}" != --dir ] || { next=$((at + 1)); dir=${!next}; }
done
listen "$outrigger" stream --listen 10.99.0.2:7100 ${dir:+--dir "$dir"}
ip netns exec "$near" "$outrigger" stream --connect 10.99.0.2:7100 "$@"

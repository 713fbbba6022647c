#!/usr/bin/env bash
# Runs a cluster under load on hosts with two networks; each host is a network namespace. Each network in turn goes down,
# comes back, drops all packets silently, and comes back.
#   bash tests/netns/two_paths.sh [--rounds N] [--json]        (as root, with ip and nft)
# Prints the longest time that a writer waited in each case. Exit code 0: no acknowledged row was lost, and no writer waited
# for a second; 1: otherwise. If namespaces cannot be created, it prints SKIPPED and exits with 0.
# OUTRIGGER_BENCH=PATH uses an existing binary; otherwise the script builds one.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

skip() {
  echo "SKIPPED: $1, so no network failure was tested"
  exit 0
}

[[ $EUID -eq 0 ]] || skip "not root"
for tool in ip nft; do
  command -v "$tool" >/dev/null || skip "$tool is not installed"
done
space=two-paths-$$
ip netns add "$space" 2>/dev/null || skip "network namespaces cannot be created here"
ip netns del "$space"

if [[ -z ${OUTRIGGER_BENCH:-} ]]; then
  cargo build --quiet --locked -p outrigger-bench --features cluster --bin outrigger-bench
  OUTRIGGER_BENCH=${CARGO_TARGET_DIR:-target}/debug/outrigger-bench
fi
exec "$OUTRIGGER_BENCH" paths "$@"

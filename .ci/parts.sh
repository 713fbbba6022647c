# shellcheck shell=bash
# What .ci/run and .ci/soak share: directories, timed parts, tools, and the checks of the demo.
# Each script sources this file, and sets `bin` to the directory of its executables.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
exec </dev/null

export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target}
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0
[[ -d ${CARGO_HOME:-$HOME/.cargo}/bin ]] && PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin

# empty_scratch DIRECTORY: provides the empty directories `scratch` and `tmp`.
empty_scratch() {
  scratch=$1
  rm -rf "$scratch" "/dev/shm/outrigger-ci-$$"

  # What processes write that are killed, and machines are not: in memory where there is plenty,
  # because the disk of a shared machine stalls for seconds now and then, which is a failure of that
  # machine and not of ours.
  tmp=$scratch/tmp
  if [[ -w /dev/shm && $(df --output=avail -B1M /dev/shm 2>/dev/null | tail -n 1) -gt 16384 \
    && $(awk '/^MemAvailable/ { print int($2 / 1024) }' /proc/meminfo) -gt 16384 ]]; then
    tmp=/dev/shm/outrigger-ci-$$
    trap 'rm -rf "$tmp"' EXIT
  fi
  mkdir -p "$scratch" "$tmp"
}

report=()
failed=()
failures=0

# part NAME COMMAND...: runs a part, times it, remembers how it ended; the later ones run anyway.
part() {
  local name=$1 began=$SECONDS code=0
  shift
  echo "=== $name"
  # Not in a condition: there `set -e` would be off inside the part.
  set +e
  (set -euo pipefail; "$@") 2>&1 | tee "$scratch/part-$name.txt"
  code=${PIPESTATUS[0]}
  set -e
  ended "$name" "$code" $((SECONDS - began))
}

# ended NAME CODE SECONDS: counts a part and prints how it ended.
ended() {
  local verdict=ok
  if [[ $2 -ne 0 ]]; then
    verdict="FAILED ($2)"
    failed+=("$1")
    failures=$((failures + 1))
  fi
  report+=("$(awk -v s="$3" -v n="$1" -v v="$verdict" \
    'BEGIN { printf "%6.1f min  %-16s %s", s / 60, n, v }')")
  echo "--- $1: $verdict" | tee -a "$scratch/part-$1.txt"
}

# beside NAME COMMAND...: begins a part that gets what those that follow leave of the processors,
# until `joined NAME` prints what it said and counts it.
beside() {
  local name=$1
  shift
  (
    renice -n 19 "$BASHPID" >/dev/null 2>&1 || true
    began=$SECONDS code=0
    set +e
    (set -euo pipefail; "$@") >"$scratch/part-$name.txt" 2>&1
    code=$?
    echo "$code $((SECONDS - began))" >"$scratch/beside-$name.end"
  ) &
}

joined() {
  local name=$1 code=1 seconds=0
  echo "=== $name"
  wait
  [[ ! -f $scratch/part-$name.txt ]] || cat "$scratch/part-$name.txt"
  [[ ! -f $scratch/beside-$name.end ]] || read -r code seconds <"$scratch/beside-$name.end"
  ended "$name" "$code" "$seconds"
}

# Prints each part's time and end. The last lines of failed parts and the messages of their failed
# tests are repeated, because a log may be kept only from its end.
print_report() {
  local name line
  for name in "${failed[@]}"; do
    echo "=== the last lines of $name"
    tail -n 25 "$scratch/part-$name.txt" | cut -c -700 || true
    grep -a -A 3 'panicked at' "$scratch/part-$name.txt" | head -n 30 | cut -c -700 || true
  done
  echo "=== parts"
  for line in "${report[@]}"; do echo "$line"; done
  awk -v s=$SECONDS 'BEGIN { printf "%6.1f min  in all\n", s / 60 }'
}

die() {
  echo "ci: $*" >&2
  exit 1
}

# limit SECONDS COMMAND...: a part that hangs fails. In CI the whole process group ends with it; at
# a terminal the group is left alone, so that Ctrl-C reaches it.
limit() {
  if [[ ${CI:-} == true ]]; then timeout -k 10 "$@"; else timeout --foreground -k 10 "$@"; fi
}

# have_packages NAME...: installs the Debian packages that are missing; false if that is impossible.
have_packages() {
  dpkg -s "$@" >/dev/null 2>&1 && return
  [[ $(id -u) -eq 0 ]] && apt-get update -qq &&
    DEBIAN_FRONTEND=noninteractive limit 600 apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

# Installs what a fresh machine lacks. Rust itself comes with rustup.
need_tools() {
  command -v cargo >/dev/null || die "no cargo: install Rust 1.100 or newer with rustup"
  if ! command -v cc >/dev/null || ! command -v c++ >/dev/null; then
    command -v apt-get >/dev/null || die "no C and C++ compiler, and no apt-get to install one with"
    local sudo=
    [[ $(id -u) -eq 0 ]] || sudo="sudo -n"
    $sudo apt-get update -qq
    DEBIAN_FRONTEND=noninteractive $sudo apt-get install -y -qq --no-install-recommends \
      gcc g++ libc6-dev
  fi
  cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
  cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
  cargo --version
  rustc --version
}

# ignored_tests PROFILE ARGUMENTS...: runs the slow tests that a profile of .config/nextest.toml selects.
ignored_tests() {
  cargo nextest show-config version &>/dev/null || cargo install --locked cargo-nextest
  TMPDIR=$tmp limit 5400 cargo nextest run --workspace --locked --run-ignored only --profile "$@"
}

# Processes of this clone's binary; none may outlive what started it.
processes_left() {
  local exe link left=0
  for exe in /proc/[0-9]*/exe; do
    link=$(readlink "$exe" 2>/dev/null) || continue
    if [[ ${link% (deleted)} == "$bin/outrigger" ]]; then
      echo "still running: ${exe//[!0-9]/}"
      left=1
    fi
  done
  return $left
}

# field NAME JSON: a number or a flag out of a JSON object; nothing when it is not there.
field() {
  sed -nE "s/.*\"$1\": ?(-?[0-9]+|true|false).*/\1/p" <<<"$2"
}

# expect WHAT NUMBER OPERATOR NUMBER
expect() {
  if [[ -z $2 || -z $4 ]] || ! (($2 $3 $4)); then
    echo "demo: $1: ${2:-missing} $3 ${4:-missing} does not hold"
    return 1
  fi
}

# demo_once ARGUMENTS...: one run of the demo, which must prove what it promises, within two
# minutes.
demo_once() {
  local out=$scratch/demo.txt own json missed code=0 ok=0
  # The demo must leave nothing behind. Other parts share $tmp, so it gets a directory of its own.
  own=$(mktemp -d -p "$tmp" demo-XXX)
  TMPDIR=$own limit 120 "$bin/outrigger" demo --json "$@" >"$out" || code=$?
  if [[ $code -ne 0 ]]; then
    cat "$out"
    echo "demo: exit code $code"
    ok=1
  fi
  json=$(tail -n 1 "$out")
  echo "$json"
  expect "rows_acked" "$(field rows_acked "$json")" '>=' 1000 || ok=1
  expect "rows_acked" "$(field rows_acked "$json")" '>' "$(field acked_before_kill "$json")" || ok=1
  expect "rows_lost" "$(field rows_lost "$json")" == 0 || ok=1
  if [[ $json == *'"start_refused":null'* ]]; then
    expect "requests_failed" "$(field requests_failed "$json")" == 0 || ok=1
    expect "out_of_role" "$(field out_of_role "$json")" == 0 || ok=1
    expect "failover_ms" "$(field failover_ms "$json")" '>=' 0 || ok=1
  fi
  if [[ $json == *'"recover_mode":"'* ]]; then
    missed=$(field missed_bytes "$json")
    expect "missed_bytes" "$missed" '>=' 1048576 || ok=1
    expect "recover_bytes" "$(field recover_bytes "$json")" '<=' \
      "$((${missed:-0} + ${missed:-0} / 100 + 65536))" || ok=1
  fi
  if [[ $(field logs_identical "$json") != true ]]; then
    echo "demo: logs_identical is not true"
    ok=1
  fi
  processes_left || ok=1
  if [[ -n $(ls -A "$own") ]]; then
    echo "demo: left behind: $(ls -A "$own")"
    ok=1
  fi
  rm -rf "$own"
  return $ok
}

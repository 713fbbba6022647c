#!/usr/bin/env bash
# Creates a cluster of three hosts on each of several kinds of networks, and kills a primary.
#   bash tests/netns/first_start.sh target/release/outrigger        (as root, with ip and nft)
# Exit code 0: in each case `init` said what it should, a mirror took over, and no row was lost.
set -euo pipefail
outrigger=$(realpath "$1")

if [[ $# -eq 1 ]]; then
  home=$(mktemp -d)
  trap 'rm -rf "$home"' EXIT
  for case in ipv6_alone dual_stack_names udp_closed tcp_port_closed; do
    mkdir "$home/$case"
    # With the shell, all processes, mounts and networks of a case end.
    unshare --net --pid --mount-proc --kill-child bash "$0" "$outrigger" $case "$home/$case"
    echo "$case: ok"
  done
  exit
fi

cd "$3"
trap '[[ $? -eq 0 ]] || tail -n 20 init.txt sdw*/agent/instances/*.log >&2' EXIT
mkdir -p /run/netns
mount -t tmpfs none /run/netns
touch hosts
mount --bind hosts /etc/hosts
ip link set lo up

# Connects the hosts and this shell, which is number 9, to two networks of these address families.
connect() {
  local n k
  for n in 1 2 3; do
    ip netns add sdw$n
    ip -n sdw$n link set lo up
  done
  for k in 1 2; do
    ip link add switch$k address 02:00:00:00:00:0$k up type bridge
    ip addr add fd00:$k::9/64 dev switch$k nodad
    ip addr add 10.78.$k.9/24 dev switch$k
    for n in 1 2 3; do
      ip link add port$n$k up master switch$k type veth peer name eth$k netns sdw$n
      [[ $1 != *6* ]] || ip -n sdw$n addr add fd00:$k::$n/64 dev eth$k nodad
      [[ $1 != *4* ]] || ip -n sdw$n addr add 10.78.$k.$n/24 dev eth$k
      ip -n sdw$n link set eth$k up
      printf '%s\n' "fd00:$k::$n sdw$n-$k" "10.78.$k.$n sdw$n-$k" >>hosts
    done
  done
}

# create LISTEN ADDRESSES AGENT: the letter N stands for the number of a host.
create() {
  local n
  cat >cluster.toml <<EOF
name = "first"
segments_per_host = 1
segment_bytes = 1048576
coordinator = { host = "sdw1", data_dir = "$PWD/sdw1/coordinator" }
data_dirs = ["$PWD/{host}/primary"]
mirror_data_dirs = ["$PWD/{host}/mirror"]
EOF
  for n in 1 2 3; do
    printf '[[host]]\nname = "sdw%s"\naddresses = [%s]\nagent = "%s:7070"\n' \
      $n "${2//N/$n}" "${3//N/$n}" >>cluster.toml
    printf 'data_dir = "%s"\nlisten = "%s:7070"\nplaintext = true\n' "$PWD/sdw$n/agent" "$1" >$n.toml
    # An agent prints a line when it listens.
    read -r < <(exec ip netns exec sdw$n "$outrigger" agent --config $n.toml 2>$n.log)
  done
  export OUTRIGGER_COORDINATOR=${3//N/1}:7000 XDG_CONFIG_HOME=/dev/null
  "$outrigger" init cluster.toml -a >init.txt 2>&1
}

ipv6_alone() {
  connect 6
  create '[::]' '"fd00:1::N", "fd00:2::N"' '[fd00:1::N]'
  "$outrigger" state -e
}

dual_stack_names() {
  connect 46
  create 0.0.0.0 '"sdwN-1", "sdwN-2"' sdwN-1
  "$outrigger" state -e
}

udp_closed() {
  connect 4
  ip netns exec sdw3 nft 'add table inet t; add chain inet t c { type filter hook input priority 0; }
    add rule inet t c meta l4proto udp drop'
  create 0.0.0.0 '"10.78.1.N"' 10.78.1.N
  grep 'warning: no heartbeats from .*10.78.1.3' init.txt
}

tcp_port_closed() {
  connect 4
  create 0.0.0.0 '"10.78.1.N"' 10.78.1.N
  ip netns exec sdw2 nft 'add table inet t; add chain inet t c { type filter hook input priority 0; }
    add rule inet t c ip saddr 10.78.1.1 tcp dport 6000 drop'
  until [[ $("$outrigger" state -e || true) == *'10.78.1.2:6000 (TCP; it answers on UDP)'* ]]; do
    ((SECONDS < 60))
    sleep 0.5
  done
  ip netns exec sdw2 nft delete table inet t
}

{
  $2
  { echo id,value; seq -f '%g,x' 50; } >rows.csv
  "$outrigger" kv load rows.csv --key id
  # The mirror of this primary is on sdw3.
  kill -9 "$(cut -d' ' -f1 sdw2/agent/instances/3.pid)"
  { echo id,value; seq -f '%g,x' 51 100; } >rows.csv
  "$outrigger" kv load rows.csv --key id --timeout 30
  [[ $("$outrigger" kv scan --limit 1000 | wc -l) -eq 100 ]]
  [[ $("$outrigger" state -e || true) == *'Roles Switched'* ]]
} >/dev/null

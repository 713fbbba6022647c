#!/bin/bash
# Sourced by scripts that need two hosts: the network namespaces $near (10.99.0.1) and $far
# (10.99.0.2), with a link of RATE between them, by default 10gbit. Needs root, `ip` and `tc`.

near=outrigger-near-$$
far=outrigger-far-$$
listener=

remove_hosts() {
    [ -z "$listener" ] || { kill "$listener" 2>/dev/null && wait "$listener" 2>/dev/null; } || true
    ip netns del "$near" 2>/dev/null || true
    ip netns del "$far" 2>/dev/null || true
}
trap remove_hosts EXIT

# listen COMMAND...: starts the mirror's side on the far host, and waits until it listens.
listen() {
    ip netns exec "$far" "$@" >/dev/null &
    listener=$!
    until [ -n "$(ip netns exec "$far" ss -Hltn)" ]; do
        kill -0 "$listener" || { echo "the listener has exited" >&2; exit 2; }
        sleep 0.1
    done
}

ip netns add "$near"
ip netns add "$far"
ip link add link0 netns "$near" type veth peer name link0 netns "$far"
for side in "$near 10.99.0.1" "$far 10.99.0.2"; do
    read -r space address <<<"$side"
    ip -n "$space" link set lo up
    ip -n "$space" address add "$address/24" dev link0
    ip -n "$space" link set link0 mtu 9000 up
    # The bucket must hold the largest packet that the kernel sends at once.
    tc -n "$space" qdisc add dev link0 root tbf rate "${RATE:-10gbit}" burst 4mb latency 20ms
done

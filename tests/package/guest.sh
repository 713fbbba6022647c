#!/usr/bin/env bash
# What check.sh does inside its system. The service is sdw1; a copy of its unit is sdw2.
set -eEuo pipefail
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"; journalctl -n 40 -u outrigger-agent
  outrigger state -e' ERR
export OUTRIGGER_TLS=/root/tls/operator-ann
unit=outrigger-agent

eventually() {
  local limit=$((SECONDS + 60))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < limit))
    sleep 0.2
  done
}
agent() { systemctl show --value -p MainPID $unit; }
children() { pgrep -f -- '--config /var/lib/outrigger/agent/instances/' || true; }
agent_is_not() { [[ $(agent) != "$1" && $(agent) != 0 ]]; }
restarts() { systemctl show --value -p NRestarts $unit; }
restarts_reach() { (($(restarts) >= $1)); }
listens() { : <"/dev/tcp/$1/$2"; }
has_row() { [[ $(outrigger kv get key) == value ]]; }

# costs_nothing COMMAND...: there is a new agent afterwards, with the same instances.
costs_nothing() {
  local old before
  old=$(agent) before=$(children)
  "$@" >/dev/null
  eventually agent_is_not "$old"
  eventually outrigger state -e
  [[ -n $before && $(children) == "$before" ]]
  echo "ok: the instances outlast $*"
}

first_boot() {
  dpkg -i outrigger.deb >/dev/null
  [[ $(stat -c %U:%a /var/lib/outrigger) == outrigger:750 && $(agent) == 0 ]]
  [[ -z $(systemd-analyze verify --man=no $unit.service 2>&1) ]]
  zgrep -q metrics_port_offset /usr/share/man/man1/outrigger-agent.1.gz
  [[ $(bash -c 'source /usr/share/bash-completion/completions/outrigger
    COMP_WORDS=(outrigger reco) COMP_CWORD=1; _outrigger outrigger reco outrigger
    echo $COMPREPLY') == recover ]]
  echo "ok: user, directories, unit, manual pages and completions are installed"

  cat >cluster.toml <<'END'
name = "packaged"
segments_per_host = 1
segment_bytes = 1048576
coordinator = { host = "sdw1", data_dir = "/var/lib/outrigger/coordinator" }
data_dirs = ["/var/lib/outrigger/{host}/primary"]
mirror_data_dirs = ["/var/lib/outrigger/{host}/mirror"]
# A busy machine must not cause a failover.
fts_probe_timeout = "10000ms"
fts_mark_mirror_down_grace_period = "10000ms"
disk_probe_timeout = "30000ms"
[[host]]
name = "sdw1"
addresses = ["127.0.0.1"]
agent = "127.0.0.1:7070"
[[host]]
name = "sdw2"
addresses = ["127.0.0.2"]
agent = "127.0.0.2:7071"
END
  outrigger cert tls --cluster cluster.toml --operator ann >/dev/null
  install -g outrigger -m 640 -t /etc/outrigger/tls tls/host-sdw1/*
  install -D -g outrigger -m 640 -t /etc/outrigger/tls2 tls/host-sdw2/*
  sed 's/7070/7071/; s/\(agent\|tls\)"/\12"/' /etc/outrigger/agent.toml >/etc/outrigger/sdw2.toml
  sed 's/agent.toml/sdw2.toml/' /lib/systemd/system/$unit.service >/etc/systemd/system/sdw2.service
  systemctl --quiet enable --now $unit sdw2
  eventually listens 127.0.0.1 7070
  eventually listens 127.0.0.2 7071
  outrigger init cluster.toml -a >/dev/null
  outrigger kv put key value >/dev/null
  echo "ok: a cluster runs with the shipped configuration"

  costs_nothing systemctl reload $unit
  costs_nothing systemctl kill --kill-who=main --signal=KILL $unit
  costs_nothing dpkg -i outrigger.deb

  mv /etc/outrigger/tls{,.away}
  systemctl reload $unit
  eventually restarts_reach $(($(restarts) + 7))
  costs_nothing mv /etc/outrigger/tls{.away,}
  echo "ok: systemd does not give up an agent that cannot start for a while"

  systemctl stop $unit
  [[ -z $(children) && -e /var/lib/outrigger/sdw1/primary/gpseg0/wal/clean ]]
  echo "ok: systemctl stop closes the instances cleanly, also adopted ones"
  systemctl start $unit
  eventually outrigger recover -a
  eventually has_row
}

log_service() {
  dpkg -i outrigger-pg.deb >/dev/null
  outrigger cert pg-tls --host one --operator dba >/dev/null
  install -D -o outrigger -m 600 -t /etc/outrigger-pg/node pg-tls/host-one/*
  sed -i 's/HOST/127.0.0.1/; s/^peers.*/peers = ["127.0.0.1:7400"]/' /etc/outrigger-pg/node.toml
  systemctl enable --quiet --now outrigger-pg
  eventually outrigger group --peers 127.0.0.1:7400 --tls pg-tls/operator-dba init
  systemctl kill --signal=KILL outrigger-pg
  eventually outrigger group --peers 127.0.0.1:7400 --tls pg-tls/operator-dba state
  dpkg --purge outrigger-pg >/dev/null 2>&1
  [[ -z $(pgrep -x outrigger-pg || true) && -d /var/lib/outrigger-pg/data/store ]]
  echo "ok: outrigger-pg starts, is restarted, and keeps its data when it is purged"
}

second_boot() {
  eventually has_row
  eventually outrigger kv put another value
  echo "ok: after a reboot the cluster serves without a command"
  log_service
  dpkg --purge outrigger >/dev/null 2>&1
  [[ -z $(children) && -d /var/lib/outrigger/coordinator && ! -e /usr/bin/outrigger ]]
  echo "ok: a purge stops the processes and keeps the data"
}

"$1"
touch "$1.passed"

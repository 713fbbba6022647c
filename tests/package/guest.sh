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
fails() { ! "$@" >/dev/null 2>&1; }
warned() { [[ $(journalctl --quiet --priority=warning --unit="$1") == *"$2"* ]]; }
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

# starts_after COMMAND...: an agent that kept failing runs afterwards, with the same instances.
starts_after() {
  local before
  before=$(children)
  "$@"
  eventually systemctl is-active $unit
  eventually outrigger state -e
  [[ -n $before && $(children) == "$before" ]]
}

then_listens() { "$@" && listens 127.0.0.1 7070; }

# refuses COMMAND...: it fails, and leaves the agent alone.
refuses() {
  local old
  old=$(agent)
  fails "$@"
  [[ $(agent) == "$old" ]]
  listens 127.0.0.1 7070
}

failed_reloads() {
  cp /etc/outrigger/agent.toml good.toml
  echo 'metrics_port_ofset = 1' >>/etc/outrigger/agent.toml
  refuses systemctl reload $unit
  refuses dpkg -i outrigger.deb
  cp good.toml /etc/outrigger/agent.toml
  costs_nothing then_listens dpkg --configure outrigger
  echo "ok: a mistyped file fails a reload and an upgrade, and the agent runs on"

  # Only the new agent finds this fault.
  chmod 0 /var/lib/outrigger/agent/lock
  fails systemctl reload $unit
  starts_after chmod 600 /var/lib/outrigger/agent/lock
  echo "ok: a reload fails if the new agent does, and systemd tries again"
}

# Puts a log on a disk that is mounted while the agent runs, and an archive into a home directory.
sandbox() {
  local wal=/var/lib/outrigger/sdw1/primary/gpseg0/wal
  outrigger stop -a >/dev/null
  mount --mkdir -t tmpfs fast /mnt/fast
  mv $wal /mnt/fast/wal
  ln -s /mnt/fast/wal $wal
  outrigger start --cluster cluster.toml >/dev/null
  outrigger kv put on volume >/dev/null

  install -d -o outrigger /home/backups /usr/local/backups
  outrigger backup configure --archive file:///home/backups/prod >/dev/null
  outrigger backup verify >/dev/null
  echo "ok: the sandbox permits linked volumes and archives"

  outrigger stop -a >/dev/null
  rm $wal
  mv /mnt/fast/wal $wal
  outrigger start --cluster cluster.toml >/dev/null

  fails agent_creates /usr/local/backups/file
  mkdir /etc/systemd/system/$unit.service.d
  printf '[Service]\nReadWritePaths=/usr/local/backups\n' \
    >/etc/systemd/system/$unit.service.d/override.conf
  systemctl daemon-reload
  costs_nothing systemctl reload $unit
  agent_creates /usr/local/backups/file
  echo "ok: a drop-in and a reload relax the sandbox"
}
agent_creates() { nsenter --target "$(agent)" --mount touch "$1"; }

failover() {
  fails warned sdw2 failover
  kill -KILL "$(pgrep -f -- '--config /var/lib/outrigger/agent/instances/2.toml')"
  eventually warned sdw2 failover
  fails warned sdw2 INFO
  eventually outrigger recover -a
  eventually outrigger recover -r -a
  echo "ok: a failover is a warning in the journal"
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

  fails systemctl start $unit
  eventually warned $unit /etc/outrigger/tls
  systemctl stop $unit
  echo "ok: a start without a certificate fails, and the journal says why"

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
  listens 127.0.0.1 7070
  listens 127.0.0.2 7071
  outrigger init cluster.toml -a >/dev/null
  outrigger kv put key value >/dev/null
  echo "ok: a cluster runs with the shipped configuration"

  failover
  costs_nothing then_listens systemctl reload $unit
  costs_nothing systemctl kill --kill-who=main --signal=KILL $unit
  costs_nothing then_listens dpkg -i outrigger.deb
  failed_reloads

  mv /etc/outrigger/tls{,.away}
  refuses systemctl reload $unit
  systemctl kill --kill-who=main --signal=HUP $unit
  eventually restarts_reach $(($(restarts) + 7))
  starts_after mv /etc/outrigger/tls{.away,}
  echo "ok: systemd does not give up an agent that cannot start for a while"

  sandbox
  systemctl stop $unit
  [[ -z $(children) && -e /var/lib/outrigger/sdw1/primary/gpseg0/wal/clean ]]
  echo "ok: systemctl stop closes the instances cleanly, also adopted ones"

  systemctl stop sdw2
  then_listens systemctl start $unit
  echo "ok: an agent is ready without the other hosts"
  systemctl start sdw2
  eventually outrigger recover -a
  eventually has_row
}

log_service() {
  dpkg -i outrigger-pg.deb >/dev/null
  outrigger cert pg-tls --host one --operator dba >/dev/null
  install -D -o outrigger -m 600 -t /etc/outrigger-pg/node pg-tls/host-one/*
  [[ -z $(systemd-analyze verify --man=no outrigger-pg.service 2>&1) ]]
  fails systemctl start outrigger-pg
  eventually warned outrigger-pg 'replace HOST'
  systemctl stop outrigger-pg

  sed -i 's/HOST/127.0.0.1/; s/^peers.*/peers = ["127.0.0.1:7400"]/' /etc/outrigger-pg/node.toml
  systemctl enable --quiet --now outrigger-pg
  for port in 7400 7401 7402; do listens 127.0.0.1 $port; done
  echo "ok: outrigger-pg is ready when it listens, without a group and without PostgreSQL"

  eventually outrigger group --peers 127.0.0.1:7400 --tls pg-tls/operator-dba init
  systemctl kill --signal=KILL outrigger-pg
  eventually outrigger group --peers 127.0.0.1:7400 --tls pg-tls/operator-dba state
  eventually warned outrigger-pg "taken over as the group's primary"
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

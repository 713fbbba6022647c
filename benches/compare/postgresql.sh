#!/usr/bin/env bash
# Compares PostgreSQL and a synchronous standby with Outrigger and its mirror. All run on this host and disk, in turns.
#
# bash benches/compare/postgresql.sh --dir D [--rounds N] (as root, to run commands as `postgres`; needs Debian's package
# `postgresql`; OUTRIGGER_BENCH: the binary, default target/release/outrigger-bench)
#
# It compares commits that are durable on both replicas, with 1 client and with 64: rows of 100 bytes in PostgreSQL, records
# of 128 bytes in Outrigger. It also compares megabytes of log per second: one INSERT of 1 KB rows, and records of 16 KiB.
# PostgreSQL also parses, plans and applies statements, and its clients are processes. Outrigger runs only log and mirror.
#
# With `--csv FILE` it compares only the load of that file: COPY into a table with a primary key, and
# `outrigger kv load` into two contents with mirrors. Both get the line number as the key, and the
# time is that of the whole command (OUTRIGGER: the binary, default target/release/outrigger).
#
# With `--restore MIB` it compares only restores of that many rows of 1 KB, each until one copy serves. PostgreSQL restores
# an empty base backup with all log, a full base backup, and a dump. `outrigger restore` creates two contents, with snapshots
# as the defaults leave them. The base backups are copied with cp, which checks nothing.
set -euo pipefail

dir= rounds=3 csv= restore=
while [ $# -gt 0 ]; do
  case $1 in
    --dir) dir=$2 ;;
    --rounds) rounds=$2 ;;
    --restore) restore=$2 ;;
    --csv) csv=$(realpath "$2") ;;
    *) echo "unknown option: $1" >&2; exit 2 ;;
  esac
  shift 2
done
: "${dir:?--dir: the directory of the temporary files; its device is measured}"
ours=$(realpath "${OUTRIGGER_BENCH:-target/release/outrigger-bench}")
server=$(realpath "${OUTRIGGER:-target/release/outrigger}")
bin=$(pg_config --bindir 2>/dev/null || ls -d /usr/lib/postgresql/*/bin | tail -1)
home=$(mktemp -d "$dir/postgresql.XXXX")
chown postgres "$home"
cd "$home"

as_postgres() { setpriv --reuid postgres --regid postgres --clear-groups env PATH="$bin:$PATH" "$@"; }
ask() { "$bin/psql" -h 127.0.0.1 -p 6543 -U postgres -d postgres -Atqc "$1"; }
end() {
  jobs -p | xargs -r kill
  wait
  for side in restored standby primary; do as_postgres pg_ctl -D "$home/$side" -m immediate stop || true; done &> /dev/null
  rm -rf "$home"
}
trap end EXIT

as_postgres initdb -D primary -U postgres -A trust > init.log
cat >> primary/postgresql.conf <<C
port = 6543
listen_addresses = '127.0.0.1'
unix_socket_directories = '$home'
max_connections = 200
shared_buffers = 2GB
wal_buffers = 64MB
max_wal_size = 24GB
min_wal_size = 4GB
checkpoint_timeout = 30min
autovacuum = off
C
as_postgres pg_ctl -D primary -l primary.log -w start > /dev/null
as_postgres pg_basebackup -D standby -h 127.0.0.1 -p 6543 -U postgres -X stream -c fast -R -C -S standby
echo "port = 6544" >> standby/postgresql.conf
sed -i "s/^primary_conninfo.*/primary_conninfo = 'host=127.0.0.1 port=6543 user=postgres application_name=standby'/" standby/postgresql.auto.conf
as_postgres pg_ctl -D standby -l standby.log -w start > /dev/null
ask "alter system set synchronous_standby_names = 'standby'"
ask "select pg_reload_conf()" > /dev/null
until [ "$(ask "select sync_state from pg_stat_replication")" = sync ]; do sleep 0.1; done
ask "create table rows (id bigserial, value text); alter table rows alter value set storage plain"
ask "create table bulk (id bigint, value text); alter table bulk alter value set storage plain"
echo "insert into rows (value) values (repeat('x', 100));" > insert.sql

# Commits per second with $1 clients.
their_commits() {
  "$bin/pgbench" -h 127.0.0.1 -p 6543 -U postgres -n -M prepared -f insert.sql -c "$1" -j $(($1 > 1 ? 2 : 1)) -T 4 postgres 2> pgbench.log |
    awk '/^tps/ { print $3 }'
}
# Megabytes of log per second, until everything is committed.
their_bulk() {
  ask "truncate bulk"
  ask "checkpoint"
  local from began ended
  from=$(ask "select pg_current_wal_lsn()")
  began=$(date +%s%N)
  ask "insert into bulk select n, repeat(md5(n::text), 30) from generate_series(1, 600000) n"
  ended=$(date +%s%N)
  ask "select (pg_current_wal_lsn() - '$from'::pg_lsn) * 1000 / ($ended - $began)"
}
# A result of Outrigger: $1 is its name, followed by the options of the load.
our() {
  local name=$1
  shift
  "$ours" stream --loopback --dir "$home" --rounds 1 --json "$@" 2> ours.log |
    grep -o "\"case\":\"$name\",\"unit\":\"[^\"]*\",\"ours\":[0-9.]*" | sed 's/.*://'
}

# Starts two agents at $1.1 and $1.2, and writes their cluster.toml with the further line $2.
start_hosts() {
  cat > cluster.toml <<C
name = "load"
segments_per_host = 1
coordinator = { host = "h1", data_dir = "$home/data/coordinator" }
data_dirs = ["$home/data/{host}/primary"]
mirror_data_dirs = ["$home/data/{host}/mirror"]
$2
C
  mkdir data
  for at in 1 2; do
    printf 'data_dir = "%s"\nlisten = "%s"\n' "$home/data/agent$at" "$1.$at:7070" > "h$at.toml"
    printf '[[host]]\nname = "%s"\naddresses = ["%s"]\nagent = "%s"\n' "h$at" "$1.$at" "$1.$at:7070" >> cluster.toml
    "$server" agent --config "h$at.toml" &> "data/h$at.log" &
    until grep -qs ^listening "data/h$at.log"; do kill -0 $!; sleep 0.1; done
  done
}
# Creates the table, and a cluster of two hosts with the further line $1.
prepare_load() {
  ask "create table loaded (line text primary key, $(head -n 1 "$csv" | sed 's/[^,]*/"&" text/g'))"
  start_hosts 127.65.43 "${1:-}"
  "$server" init cluster.toml -a > init.log
}
# Rows per second of a command that loads rows.csv.
load_rate() {
  local rows=$(($(wc -l < rows.csv) - 1)) began=$(date +%s%N)
  "$@" > load.log && echo $((rows * 1000000000 / ($(date +%s%N) - began)))
}

row() { awk -v name="$1" -v theirs="$2" -v ours="$3" 'BEGIN { printf "%-28s %14.0f %14.0f %8.1f\n", name, theirs, ours, ours / theirs }'; }
printf '%-28s %14s %14s %8s\n' "case" "PostgreSQL" "ours" "ratio"

# MiB per second of a command that restores, from a cold cache.
restore_rate() {
  sync
  find . -type f -size +1M -exec dd if={} iflag=nocache count=0 status=none \; 2> /dev/null || true
  local began=$(date +%s%N)
  "$@" > restore.log && echo $((restore * 1000000000 / ($(date +%s%N) - began)))
}
# Starts a copy of the base backup $1, which first replays the primary's log.
their_restore() {
  as_postgres cp -r "$1" restored
  as_postgres touch restored/recovery.signal
  as_postgres pg_ctl -D restored -l restored.log -w start -o "-p 6545 -c restore_command='cp $home/primary/pg_wal/%f %p'"
  until [ "$("$bin/psql" -h 127.0.0.1 -p 6545 -U postgres -Atc 'select pg_is_in_recovery()')" = f ]; do sleep 0.1; done
}
if [ -n "$restore" ]; then
  # The slot of the stopped standby keeps all log.
  ask "alter system reset synchronous_standby_names"
  ask "select pg_reload_conf()" > /dev/null
  as_postgres pg_ctl -D standby -m fast stop > /dev/null
  csv=header.csv rows=$((restore * 1024))
  echo value > $csv
  prepare_load $'mirroring = "none"\nfts_probe_timeout = "30s"\ndisk_probe_timeout = "60s"\n'"archive = 'file://$home/archive'"
  { echo line,value; head -c $((rows * 759)) /dev/urandom | base64 -w 1012 | nl -n rz -w 10 -s ,; } > rows.csv
  base_backup() { as_postgres pg_basebackup -D "$1" -h 127.0.0.1 -p 6543 -U postgres -c fast; }
  base_backup empty
  ask '\copy loaded from rows.csv csv header'
  base_backup full
  "$bin/pg_dump" -h 127.0.0.1 -p 6543 -U postgres -F c -Z 0 -t loaded -f dump
  ask "checkpoint"
  "$server" kv load rows.csv --key line --coordinator 127.65.43.1:7000 --timeout 120 > load.log
  "$server" backup create loaded --coordinator 127.65.43.1:7000 > load.log
  jobs -p | xargs kill
  wait
  rm -r data rows.csv
  start_hosts 127.65.44 'mirroring = "none"'
  mine=$(restore_rate "$server" restore --from "file://$home/archive" --to loaded cluster.toml -a)
  [ "$("$server" kv count --coordinator 127.65.44.1:7000 --timeout 120)" = $rows ]
  for backup in empty full; do
    theirs=$(restore_rate their_restore $backup)
    [ "$("$bin/psql" -h 127.0.0.1 -p 6545 -U postgres -Atc 'select count(*) from loaded')" = $rows ]
    as_postgres pg_ctl -D restored -m immediate stop > /dev/null
    rm -r restored $backup
    row "MiB/s, $backup backup and log" "$theirs" "$mine"
  done
  ask "drop table loaded"
  row "MiB/s, pg_restore" "$(restore_rate "$bin/pg_restore" -h 127.0.0.1 -p 6543 -U postgres -d postgres dump)" "$mine"
  exit
fi

[ -z "$csv" ] || prepare_load
for round in $(seq "$rounds"); do
  if [ -n "$csv" ]; then
    awk -v round="$round" '{ print (NR == 1 ? "line" : round "-" NR) "," $0 }' "$csv" > rows.csv
    theirs=$(load_rate ask '\copy loaded from rows.csv csv header')
    sleep 1 # The standby and the mirrors apply the rows outside of the other side's turn.
    mine=$(load_rate "$server" kv load rows.csv --key line --coordinator 127.65.43.1:7000)
    sleep 1
    row "rows/s loaded" "$theirs" "$mine"
    continue
  fi
  for clients in 1 64; do
    theirs=$(their_commits "$clients")
    mine=$(our commits --in-flight "$clients" --seconds 4)
    row "commits/s, clients: $clients" "$theirs" "$mine"
  done
  theirs=$(their_bulk)
  mine=$(our 'bulk, 16 KiB' --suite --only 'bulk, 16 KiB, processor of the primary')
  row "MB/s of log" "$theirs" "$mine"
done

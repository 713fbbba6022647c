# shellcheck shell=bash
# The driver of .ci/soak: it runs the pieces of a plan, and remembers those that have passed.
# Sourced after parts.sh, with `results` set to the directory of the records.
#
# A piece has a directory there for each commit and each list of arguments. Every attempt leaves a
# log in it, but only one that has ended by itself, on an unchanged tree, adds a line to `attempts`.

pieces=()
declare -A arguments_of

# piece PART[/NAME] ARGUMENTS...: plans a call of the function PART. Whatever changes what the call
# proves has to be among its arguments, because a result is valid for the same arguments.
piece() {
  pieces+=("$1")
  arguments_of[$1]=
  (($# == 1)) || arguments_of[$1]=$(printf '%q ' "${@:2}")
}

# in_pieces TOTAL MOST PART[/NAME] ARGUMENTS...: divides a count into equal pieces of at most MOST.
# Each gets its share and its number as the first two arguments.
in_pieces() {
  local total=$1 most=$2 name=$3 number
  local count=$(((total + most - 1) / most))
  for ((number = 1; number <= count; number++)); do
    piece "$name/$number" $(((total + count - 1) / count)) "$number" "${@:4}"
  done
}

# not_run REASON: ends a piece that this machine cannot run. The reason goes through a file, because
# any exit code could also be that of a program that has failed.
not_run() {
  echo "$*" >"$scratch/not-run"
  exit 1
}

refuse() {
  echo "soak: $*" >&2
  exit 2
}

# Unlike that of parts.sh, it never leaves the process group, through which a piece is stopped.
limit() {
  timeout --foreground -k 10 "$@"
}

# soak [--parts | --list] [NAME...]
soak() {
  local only_list=false name
  if [[ ${1:-} == --parts ]]; then
    printf '%s\n' "${pieces[@]%%/*}" | sort -u
    return
  fi
  if [[ ${1:-} == --list ]]; then
    only_list=true
    shift
  fi
  select_pieces "$@"

  commit=$(git rev-parse HEAD) || refuse "results belong to a commit, so run this in a clone"
  tree_at_start=$(tree_state)
  records=$results/$commit
  is_dirty=false
  if [[ -n $(changes) ]]; then
    is_dirty=true
    records=$results/uncommitted/$(date -u +%FT%H%M%S.%N)
    echo "The tree has changes that are not committed, so no result counts."
  fi

  if ! $only_list; then
    mkdir -p "$CARGO_TARGET_DIR"
    exec 9>"$CARGO_TARGET_DIR/soak.lock"
    flock -n 9 || refuse "another soak test is using $CARGO_TARGET_DIR; wait for it, or stop it"
    trap interrupted INT TERM HUP

    for name in "${selected[@]}"; do
      read_record "$name"
      [[ $verdict == passed ]] || run_piece "$name"
    done
  fi

  print_table
}

select_pieces() {
  local wanted name
  local -A is_wanted
  for wanted in "$@"; do
    local is_known=false
    for name in "${pieces[@]}"; do
      if [[ $name/ == "$wanted"/* ]]; then
        is_wanted[$name]=1
        is_known=true
      fi
    done
    $is_known || refuse "there is no part \"$wanted\"; \`bash .ci/soak --list\` shows all of them"
  done

  selected=()
  for name in "${pieces[@]}"; do
    if [[ $# -eq 0 || -n ${is_wanted[$name]:-} ]]; then selected+=("$name"); fi
  done
}

changes() {
  git --no-optional-locks status --porcelain --untracked-files=normal || echo "git status failed"
}

# The times of the files reveal an edit that was undone before the piece ended.
tree_state() {
  git rev-parse HEAD
  changes
  { git ls-files -z | xargs -0 stat -c %y 2>&1 || true; } | cksum
}

# read_record PIECE: sets `record` to its directory, and the other variables to its last attempt.
read_record() {
  record=$records/${1//\//-}-$(sha256sum <<<"${arguments_of[$1]}" | cut -c -12)
  verdict=pending seconds=0 machine='' detail='' failed_attempts=0
  [[ -s $record/attempts ]] || return 0

  IFS=$'\t' read -r verdict seconds machine detail <<<"$(tail -n 1 "$record/attempts")"
  failed_attempts=$(grep -c ^FAILED "$record/attempts") || true
}

run_piece() {
  local name=$1 began=$SECONDS code=0 log
  log=$record/$(date -u +%FT%H%M%S.%N).log
  mkdir -p "$record"
  : >"$log"
  empty_scratch "$CARGO_TARGET_DIR/soak-tmp"
  echo "=== $name ${arguments_of[$name]}"

  # The piece gets a process group of its own. Its outer shell holds the lock even if the driver is
  # killed, and the inner one closes it, so that no daemon inherits it.
  set -m
  (
    set +m
    eval "set -- ${arguments_of[$name]}"
    (exec 9>&-; trap 'exit 143' TERM; "${name%%/*}" "$@")
    exit
  ) >>"$log" 2>&1 &
  running=$!
  set +m
  # Not a pipe, which a process that is left behind would keep open.
  tail -n +1 -s 0.2 -f --pid "$running" "$log" 9>&- &
  wait "$running" || code=$?
  stop_piece
  wait

  if ! $is_dirty && [[ $(tree_state) != "$tree_at_start" ]]; then
    changes
    refuse "the tree changed while $name ran, so its result (exit code $code) is not recorded"
  fi

  if [[ -f $scratch/not-run ]]; then
    verdict='not run' detail=$(<"$scratch/not-run")
  elif ((code != 0)); then
    verdict=FAILED detail="exit code $code, see ${log#"$records"/}"
  elif detail=$(grep -a -m 1 '^SKIPPED' "$log"); then
    # A script that leaves a case out says so, but exits with 0.
    verdict='not run' detail=${detail#SKIPPED: }
  else
    verdict=passed
  fi

  machine="$(date -u +%F), $(uname -sr), $(nproc) cores, $(rustc --version || echo no Rust)"
  printf '%s\t%s\t%s\t%s\n' "$verdict" $((SECONDS - began)) "$machine" "${detail//$'\n'/ }" \
    >>"$record/attempts"
  echo "--- $name: $verdict${detail:+: $detail}"
}

# Stops what is left of the piece, which gets some time to remove its mounts and servers.
stop_piece() {
  local deadline=$((SECONDS + 20))
  if [[ -n ${running:-} ]] && kill -TERM -- "-$running" 2>/dev/null; then
    while ((SECONDS < deadline)) && kill -0 -- "-$running" 2>/dev/null; do sleep 0.2; done
    kill -KILL -- "-$running" 2>/dev/null || true
  fi
  running=
}

interrupted() {
  trap '' INT TERM HUP
  stop_piece
  echo "Interrupted. The same command resumes the run."
  print_table || true
  exit 130
}

# Prints the selected pieces in Markdown, and returns the exit code of the run.
print_table() {
  local name result machines='' total=0
  local -A count=([passed]=0 [FAILED]=0 ['not run']=0 [pending]=0)

  echo "=== results in $records"
  echo "Commit $commit$(! $is_dirty || echo ", WITH UNCOMMITTED CHANGES")"
  echo
  echo "| part | arguments | minutes | result |"
  echo "|---|---|---|---|"
  for name in "${selected[@]}"; do
    read_record "$name"
    result=$verdict${detail:+: $detail}
    # Trying again must not hide that a piece is flaky.
    if [[ $verdict != FAILED ]] && ((failed_attempts > 0)); then
      result+=" (earlier attempts that FAILED: $failed_attempts)"
    fi
    echo "| $name | ${arguments_of[$name]}| ${machine:+$(minutes "$seconds") }| $result |"

    count[$verdict]=$((${count[$verdict]:-0} + 1))
    total=$((total + seconds))
    machines+=${machine:+- $machine$'\n'}
  done

  echo
  printf %s "$machines" | sort -u
  echo "- ${#selected[@]} of ${#pieces[@]} pieces, $(minutes $total) minutes:" \
    "${count[passed]} passed, ${count[FAILED]} failed, ${count['not run']} not run," \
    "${count[pending]} pending"

  if ((count[FAILED] > 0)); then return 1; fi
  if $is_dirty || ((count[passed] < ${#selected[@]})); then return 3; fi
}

minutes() {
  echo "$(($1 / 60)).$(($1 % 60 / 6))"
}

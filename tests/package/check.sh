#!/usr/bin/env bash
# Tries the Debian package and its unit under systemd, in a new Debian system with its own network:
#   bash tests/package/check.sh PROGRAM [SYSTEM]        (as root)
# PROGRAM is `outrigger`, with `outrigger-pg` beside it.
# SYSTEM is a directory that keeps the result of debootstrap for the next run.
# Needs Debian's packages debootstrap, systemd-container and dpkg-dev.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
work=$(mktemp -d)
group=outrigger-package-$$
trap 'rm -rf --one-file-system "$work"
  find /sys/fs/cgroup{,/unified,/systemd}/$group -type d -delete 2>/dev/null || true' EXIT
system=${2:-$work/debian}
if [[ ! -d $system ]]; then
  debootstrap --variant=minbase --include=systemd-sysv,dbus,procps,adduser,ca-certificates \
    "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" "$system" >/dev/null
fi
guest=$work/guest
cp -a "$system" "$guest"
cp "$(bash "$here/../../deploy/debian/build.sh" "$1" "$work")" "$guest/root/outrigger.deb"
cp "$(bash "$here/../../deploy/debian/build.sh" "$1-pg" "$work")" "$guest/root/outrigger-pg.deb"
cp "$here/guest.sh" "$guest/root/"
cat >"$guest/etc/systemd/system/check@.service" <<'END'
[Unit]
Requires=multi-user.target
After=multi-user.target
SuccessAction=poweroff
FailureAction=poweroff
[Service]
Type=oneshot
WorkingDirectory=/root
ExecStart=bash guest.sh %i
StandardOutput=file:/root/%i.txt
END

# The guest manages the control group in which it starts, so it must be alone there. Without systemd
# on this machine, nobody else makes one for it.
boot() (
  options=(--quiet --private-network --register=no --link-journal=no --console=passive)
  if [[ ! -d /run/systemd/system ]]; then
    options+=(--keep-unit)
    for hierarchy in /sys/fs/cgroup{,/unified,/systemd}; do
      [[ -e $hierarchy/cgroup.procs ]] || continue
      mkdir -p "$hierarchy/$group/$1"
      echo $BASHPID >"$hierarchy/$group/$1/cgroup.procs"
    done
  fi
  timeout -k 30 400 systemd-nspawn "${options[@]}" -D "$guest" --boot "systemd.unit=check@$1.service"
)

for boot in first_boot second_boot; do
  boot $boot >"$work/console.txt" 2>&1 || tail "$work/console.txt"
  cat "$guest/root/$boot.txt"
  [[ -e $guest/root/$boot.passed ]]
done

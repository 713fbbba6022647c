#!/usr/bin/env bash
# Packs a program that was built on this machine as a Debian package, and prints the package's path:
#   bash deploy/debian/build.sh [PROGRAM] [DIRECTORY]   (target/release/outrigger, target/debian)
# Needs dpkg-dev. DEBEMAIL is the address of the package's maintainer.
set -euo pipefail
umask 022
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
program=$(realpath "${1:-$root/target/release/outrigger}")
out=$(realpath -m "${2:-$root/target/debian}")
version=$("$program" --version | awk 'NR == 1 { sub("-", "~", $2); print $2 }')
architecture=$(dpkg --print-architecture)
maintainer="The Outrigger developers <${DEBEMAIL:-outrigger@example.invalid}>"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out" "$work/debian/outrigger/DEBIAN"
cd "$work/debian/outrigger"

# put PATH: stores standard input in the package.
put() {
  mkdir -p "$(dirname "$1")"
  cat >"$1"
}

install -D "$program" usr/bin/outrigger
# The names of functions stay, for backtraces.
strip --strip-debug usr/bin/outrigger
put lib/systemd/system/outrigger-agent.service <"$root/deploy/outrigger-agent.service"
put etc/outrigger/agent.toml <"$root/deploy/agent.toml"
put etc/needrestart/conf.d/outrigger.conf <"$root/deploy/debian/needrestart.conf"
"$program" completions bash | put usr/share/bash-completion/completions/outrigger
"$program" completions zsh | put usr/share/zsh/vendor-completions/_outrigger
"$program" completions fish | put usr/share/fish/vendor_completions.d/outrigger.fish
"$program" man-pages usr/share/man/man1
gzip -9n usr/share/man/man1/*
doc=usr/share/doc/outrigger
install -D -m 644 -t $doc "$root"/docs/*.md "$root/SECURITY.md"
install -D -m 644 -t $doc/examples "$root"/{examples/clusters,deploy/prometheus,deploy/grafana}/*
gzip -9n <"$root/CHANGELOG.md" >$doc/NEWS.gz
printf 'outrigger (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
  "$version" "$maintainer" "$(date -R -r "$program")" | gzip -9n >$doc/changelog.gz
{
  printf 'At your option: /usr/share/common-licenses/Apache-2.0, or the licence below.\n\n'
  cat "$root/LICENSE-MIT"
} >$doc/copyright

install -t DEBIAN "$root"/deploy/debian/{postinst,prerm,postrm}
find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
find lib usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums
libraries=$(cd "$work" && touch debian/control && dpkg-shlibdeps -O debian/outrigger/usr/bin/*)
cat >DEBIAN/control <<END
Package: outrigger
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk . | cut -f 1)
Depends: ${libraries#*=}, adduser, ca-certificates, procps
Section: database
Priority: optional
Description: key-value server on a replicated log, with automatic failover
 Outrigger replicates a write-ahead log from each primary to its mirrors, and
 promotes a mirror when a primary fails. This package has the processes of a
 cluster, the agent's service and the administrator's commands.
END
package=$out/outrigger_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip -z6 --build . "$package" >&2
echo "$package"

#!/usr/bin/env bash
# Packs a program that was built on this machine as a Debian package, and prints the package's path:
#   bash deploy/debian/build.sh [PROGRAM] [DIRECTORY]   (target/release/outrigger, target/debian)
# PROGRAM is `outrigger` or `outrigger-pg`.
# Needs dpkg-dev. DEBEMAIL is the address of the package's maintainer.
set -euo pipefail
umask 022
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
program=$(realpath "${1:-$root/target/release/outrigger}")
out=$(realpath -m "${2:-$root/target/debian}")
name=$("$program" --version | awk 'NR == 1 { print $1 }')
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

install -D "$program" "usr/bin/$name"
# The names of functions stay, for backtraces.
strip --strip-debug "usr/bin/$name"
doc=usr/share/doc/$name
install -D -m 644 -t "$doc" "$root"/{ARCHITECTURE,SECURITY}.md
# The pages keep their places, so that the links between them work.
cp -r --no-preserve=mode "$root/docs" "$doc"
if [[ $name == outrigger-pg ]]; then
  unit=outrigger-pg.service
  # That package has the user, the certificates and the commands for members.
  depends=outrigger
  description="synchronous standby for PostgreSQL that keeps only the log
 A small group of these nodes holds every commit that PostgreSQL acknowledges,
 and gives a standby what it lacks before it is promoted."
  put etc/outrigger-pg/node.toml <"$root/deploy/outrigger-pg.toml"
  put "$doc/examples/haproxy.cfg" <"$root/deploy/outrigger-pg-haproxy.cfg"
  install "$root/deploy/debian/postinst-pg" DEBIAN/postinst
else
  unit=outrigger-agent.service
  depends="adduser, ca-certificates, procps"
  description="key-value server on a replicated log, with automatic failover
 Outrigger replicates a write-ahead log from each primary to its mirrors, and
 promotes a mirror when a primary fails. This package has the processes of a
 cluster, the agent's service and the administrator's commands."
  put etc/outrigger/agent.toml <"$root/deploy/agent.toml"
  put etc/needrestart/conf.d/outrigger.conf <"$root/deploy/debian/needrestart.conf"
  "$program" completions bash | put usr/share/bash-completion/completions/outrigger
  "$program" completions zsh | put usr/share/zsh/vendor-completions/_outrigger
  "$program" completions fish | put usr/share/fish/vendor_completions.d/outrigger.fish
  "$program" man-pages usr/share/man/man1
  gzip -9n usr/share/man/man1/*
  install -D -m 644 -t "$doc/examples" "$root"/{examples/clusters,deploy/prometheus,deploy/grafana}/*
  install -t DEBIAN "$root/deploy/debian/postinst"
fi
put lib/systemd/system/$unit <"$root/deploy/$unit"
gzip -9n <"$root/CHANGELOG.md" >$doc/NEWS.gz
printf '%s (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
  "$name" "$version" "$maintainer" "$(date -R -r "$program")" | gzip -9n >$doc/changelog.gz
{
  printf 'At your option: /usr/share/common-licenses/Apache-2.0, or the licence below.\n\n'
  cat "$root/LICENSE-MIT"
} >$doc/copyright

install -t DEBIAN "$root"/deploy/debian/{prerm,postrm}
sed -i "s/@UNIT@/$unit/" DEBIAN/{prerm,postrm}
find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
find lib usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums
libraries=$(cd "$work" && touch debian/control && dpkg-shlibdeps -O debian/outrigger/usr/bin/*)
cat >DEBIAN/control <<END
Package: $name
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk . | cut -f 1)
Depends: ${libraries#*=}, $depends
Section: database
Priority: optional
Description: $description
END
package=$out/${name}_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip -z6 --build . "$package" >&2
echo "$package"

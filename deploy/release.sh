#!/usr/bin/env bash
# Builds the crates, binaries and Debian packages of a release into target/dist. It publishes
# nothing; RELEASING.md describes the whole procedure.
#   bash deploy/release.sh TAG    builds the release, such as v0.1.0, which must be checked out
#   bash deploy/release.sh        rehearses that on any commit, without a tag or addresses
# Needs dpkg-dev and jq. DEBEMAIL is the address of the Debian packages' maintainer.
set -euo pipefail
umask 022
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Without `-p`, Cargo would also turn on the features that the workspace's tests need.
production=(--locked -p outrigger-server -p outrigger-postgres --features outrigger-server/cloud)

die() {
  echo "release: $*" >&2
  exit 1
}

# packages FILTER: applies a filter of jq to each package of the workspace.
packages() {
  jq -r ".packages[] | $1" <<<"$metadata"
}

check_tag() {
  [[ $1 == "v$version" ]] || die "the tag is $1, but the version in Cargo.toml is $version"
  [[ -n $(git tag --points-at HEAD --list "$1") ]] || die "the checked-out commit is not tagged $1"
  [[ $(grep -m 1 '^## ' CHANGELOG.md) == "## $version" ]] ||
    die "the first section of CHANGELOG.md is not \"## $version\""
}

# A published crate cannot be changed, so it must have its addresses from the start.
check_addresses() {
  local missing contact
  missing=$(packages 'select(.publish != [] and .repository == null) | .name' | xargs)
  [[ -z $missing ]] || die "these crates have no repository: $missing; see RELEASING.md"

  contact=$(sed -n '/^## Reporting a vulnerability/,/^## /p' SECURITY.md)
  [[ $contact =~ @|https:// ]] || die "SECURITY.md has no address for reports; see RELEASING.md"

  [[ -n ${DEBEMAIL:-} ]] || die "DEBEMAIL is not set; see RELEASING.md"
}

# Cargo accepts an outdated requirement such as 0.1.0 in release 0.1.1. Users could then combine a
# crate with an older sibling that lacks what it needs.
check_requirements() {
  local outdated
  outdated=$(packages ".dependencies[] | select(.path and .req != \"*\" and .req != \"^$version\")
    | .name" | sort -u | xargs)
  [[ -z $outdated ]] || die "Cargo.toml does not require version $version of $outdated"
}

check_features() {
  local tree
  tree=$(cargo tree "${production[@]}" --edges normal --prefix none --format '{lib} {f}')
  if grep -E '[ ,](test-util|testing|model|seeded-bugs)(,|$)' <<<"$tree" >&2; then
    die "the programs would be built with the test features of the crates above"
  fi
}

build_crates() {
  local published
  mapfile -t published < <(packages 'select(.publish != []) | "--package=" + .name')

  # Cargo verifies each crate against its packaged siblings, which it caches by directory and
  # version. A new directory keeps it from using those of an earlier rehearsal.
  cargo package --locked --all-features --target-dir "$work/target" "${published[@]}"
  cp "$work"/target/package/*.crate "$work/dist"
}

build_programs() {
  local name program
  cargo build --release "${production[@]}"

  name=outrigger-$version-$(rustc --print host-tuple)
  install -D -m 644 -t "$work/$name" LICENSE-* CHANGELOG.md SECURITY.md
  for program in "$target"/release/outrigger{,-pg}; do
    cp "$program" "$program.dwp" "$work/$name"
    bash deploy/debian/build.sh "$program" "$work/dist" >/dev/null
  done
  tar -czf "$work/dist/$name.tar.gz" --owner=0 --group=0 -C "$work" "$name"
}

(($# <= 1)) || die "usage: bash deploy/release.sh [TAG]"
hash cargo jq dpkg-shlibdeps || die "install Rust, jq and dpkg-dev"

metadata=$(cargo metadata --locked --no-deps --format-version 1)
version=$(packages 'select(.name == "outrigger") | .version')
target=$(jq -r .target_directory <<<"$metadata")

changes=$(git status --porcelain)
[[ -z $changes ]] || die "the working tree has uncommitted changes"
if (($# == 1)); then
  check_tag "$1"
  check_addresses
fi
check_requirements
check_features

# The result is moved into place last, so that a failed build leaves no partial release.
rm -rf "$target/dist"
mkdir -p "$target"
work=$(mktemp -d "$target/dist-XXXXXX")
trap 'rm -rf "$work"' EXIT
mkdir "$work/dist"

build_crates
build_programs
(cd "$work/dist" && sha256sum outrigger* | tee SHA256SUMS)
mv "$work/dist" "$target/dist"
echo "release: the files of $version are in $target/dist"

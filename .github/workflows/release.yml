# Builds the files of a release from its tag, and keeps them as an artifact of the run. A maintainer
# publishes them by hand, as RELEASING.md describes. A manual run on a branch is a rehearsal.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # This job has no cache, so that nothing from an earlier run can end up in a release.
  build:
    runs-on: ubuntu-24.04
    # The binaries may not run with an older C library than that of this system, Debian 12.
    container: rust:1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Trust the checkout, which belongs to a user outside the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends dpkg-dev jq
      - run: bash deploy/release.sh ${TAG:+"$TAG"}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ github.ref_type == 'tag' && github.ref_name || 'rehearsal' }}
          path: target/dist
          if-no-files-found: error

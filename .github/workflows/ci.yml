name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # Some tests mount file systems or create network namespaces, which needs root.
      - run: sudo --preserve-env env "PATH=$PATH" bash .ci/run

  # Only the library: the programs and the tests with real processes need Linux.
  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo check --locked -p outrigger --features archive,clap,tls
      - run: cargo run --locked -p outrigger --example log
      - run: cargo build --locked -p outrigger --example mirror
      - name: Stream to a mirror, and promote it
        timeout-minutes: 2
        run: |
          mirror=target/debug/examples/mirror data=$(mktemp -d) host=127.0.0.1
          reports() { until $mirror status $host:$1 | grep "^$2"; do sleep 1; done; }
          trap 'kill $(jobs -p)' EXIT
          $mirror authority $data/authority $host:7400 >$data/log &
          until grep listening $data/log; do sleep 1; done
          $mirror replica $data/a $host:7401 $host:8401 $host:7400 &
          reports 8401 primary
          $mirror append $host:8401 5000
          $mirror replica $data/b $host:7402 $host:8402 $host:7400 &
          reports 8402 'mirror in sync'
          $mirror promote $host:7402 $host:7400
          reports 8402 'primary; 5000 records'

  # Licences, advisories and sources, as deny.toml allows them.
  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

  soak:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade test builds the commit in .ci/api-baseline.
      - uses: mamba-org/setup-micromamba@v2 # It installs the newest PostgreSQL.
      # Network namespaces and loop devices need root. A part that was not run fails the job too.
      - run: sudo --preserve-env env "PATH=$PATH" bash .ci/soak
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: soak-${{ github.run_attempt }}
          path: target/soak

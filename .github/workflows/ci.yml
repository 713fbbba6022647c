name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Together these jobs run all parts of .ci/run. Jobs that make the same build share a cache.
  check:
    name: ${{ matrix.parts }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { parts: format nightly_matrix scripts released lints, cache: lints }
          - { parts: build tests portable, cache: tests }
          - { parts: build slow_tests demo, cache: tests }
          - { parts: fuzz, cache: fuzz-smoke }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # `released` reads the history of its list.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.cache }}
      - uses: taiki-e/install-action@nextest
      - run: bash .ci/run ${{ matrix.parts }}

  # These tests create network namespaces and start PostgreSQL. Only their run has root.
  privileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: tests
          save-if: false
      - uses: taiki-e/install-action@nextest
      - run: bash .ci/run build
      - run: sudo --preserve-env env "PATH=$PATH" bash .ci/run privileged_tests

  # The corpora need PostgreSQL 15, which is Debian 12's.
  upgrades:
    runs-on: ubuntu-24.04
    container: rust:1-bookworm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: bash .ci/run build upgrades

  # The parts of the soak that only compile. `compare` is benches/compare.
  compile:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [features, msrv, crates, compare]
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.part }}
      - run: bash .ci/soak ${{ matrix.part }}
        env:
          SOAK_RESULTS: ${{ runner.temp }}/soak

  actionlint:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: docker://rhysd/actionlint:1.7.7

  # Only the library: the programs and the tests with real processes need Linux.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --locked -p outrigger --features archive,clap,tls
      - run: cargo run --locked -p outrigger --example log
      - run: cargo build --locked -p outrigger --example mirror
      - name: Stream to a mirror, and promote it
        timeout-minutes: 2
        run: |
          mirror=target/debug/examples/mirror data=$(mktemp -d) host=127.0.0.1
          reports() { until $mirror status "$host:$1" | grep "^$2"; do sleep 1; done; }
          trap 'kill $(jobs -p)' EXIT
          $mirror authority "$data/authority" $host:7400 >"$data/log" &
          until grep listening "$data/log"; do sleep 1; done
          $mirror replica "$data/a" $host:7401 $host:8401 $host:7400 &
          reports 8401 primary
          $mirror append $host:8401 5000
          $mirror replica "$data/b" $host:7402 $host:8402 $host:7400 &
          reports 8402 'mirror in sync'
          $mirror promote $host:7402 $host:7400
          reports 8402 'primary; 5000 records'

  # The library on another processor, whose ordering of memory accesses is weaker.
  aarch64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast --package=outrigger{,-wal,-net,-replica,-archive,-node}

  # Examples are built too, because only linking shows that musl has every function we call.
  musl:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: sudo apt-get update && sudo apt-get install -y musl-tools
      - run: rustup target add x86_64-unknown-linux-musl
      - run: cargo build --locked -p outrigger --examples --target x86_64-unknown-linux-musl

  # Licences, advisories and sources, as deny.toml allows them.
  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2

# Runs each part of .ci/soak in a job of its own.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Fills the caches that the parts share.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        build: [release, tests, simulator, fuzzers]
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.build }}
      - run: bash .ci/soak build/${{ matrix.build }}
        env:
          SOAK_RESULTS: ${{ runner.temp }}/soak

  soak:
    name: ${{ matrix.part }}
    needs: build
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        # A part has root if it mounts file systems, creates network namespaces or installs servers.
        include:
          - { part: postgresql, build: release, root: true }
          - { part: postgresql_chaos, build: release, root: true }
          - { part: chaos, build: release, root: true }
          - { part: calm, build: release }
          - { part: year, build: release, root: true }
          - { part: networks, build: release, root: true }
          - { part: figures, build: release, root: true }
          - { part: pauses, build: release, root: true }
          - { part: monitoring, build: release, root: true }
          - { part: package, build: release, root: true }
          - { part: demo, build: release }
          - { part: s3, build: release }
          - { part: slow_tests, build: tests, root: true }
          - { part: linearizability, build: tests }
          - { part: hostile_host, build: tests }
          - { part: warehouse, build: tests, root: true }
          - { part: power, build: tests, root: true }
          - { part: inputs, build: tests }
          - { part: backends, build: tests }
          - { part: benches, build: tests }
          - { part: memory, build: tests }
          - { part: copies, build: tests }
          - { part: upgrade, build: tests, root: true }
          - { part: threads, build: tests }
          - { part: same_run, build: simulator }
          - { part: simulator, build: simulator }
          - { part: rules, build: simulator }
          - { part: model, build: simulator }
          - { part: fuzz, build: fuzzers }
          - { part: crates, build: none }
          - { part: features, build: none }
          - { part: msrv, build: none }
          - { part: minimum_versions, build: none }
          - { part: openraft, build: none }
          - { part: compare, build: none }
          - { part: sanitize, build: none }
          - { part: api, build: none }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # `upgrade` and `api` build the commits in .ci/api-baselines.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.build == 'none' && matrix.part || matrix.build }}
          save-if: ${{ matrix.build == 'none' }}
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-semver-checks@0.51.0
      - if: matrix.part == 'postgresql'
        uses: mamba-org/setup-micromamba@v2 # The part installs the newest PostgreSQL with it.

      - name: Restore the corpus of earlier nights
        if: matrix.part == 'fuzz'
        uses: actions/cache/restore@v4
        with:
          path: ${{ runner.temp }}/corpus
          key: corpus-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: corpus-

      # A part that the machine cannot run fails the job too.
      - name: Run the part
        run: ${{ matrix.root && 'sudo --preserve-env' || '' }} env "PATH=$PATH" bash .ci/soak ${{ matrix.part }}
        env:
          SOAK_RESULTS: ${{ runner.temp }}/soak
          FUZZ_CORPUS: ${{ runner.temp }}/corpus
          FUZZ_SECONDS: 600

      - name: Keep the corpus, also after a crash
        if: always() && matrix.part == 'fuzz'
        uses: actions/cache/save@v4
        with:
          path: ${{ runner.temp }}/corpus
          key: corpus-${{ github.run_id }}-${{ github.run_attempt }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.part }}-${{ github.run_attempt }}
          path: |
            ${{ runner.temp }}/soak
            fuzz/artifacts

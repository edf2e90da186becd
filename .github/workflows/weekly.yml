name: Weekly

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  scenario:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        command:
          - chaos --source wal
          - chaos --source polling
          - model --minutes 30
          - failover
          - failover --synchronous
          - alerts
          - test --weekly
    # As root on Debian, xtask installs the packages that it needs. The init process reaps killed servers.
    container:
      image: rust:1.100-bookworm
      # The tests of lost hosts create network namespaces, which Docker forbids by default.
      options: --init --shm-size=1g ${{ matrix.command == 'test --weekly' && '--privileged' || '' }}
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # Some tests read an earlier release from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: ./.github/actions/languages
      - run: cargo xtask ${{ matrix.command }} --yes
      - if: failure() && startsWith(matrix.command, 'failover')
        uses: actions/upload-artifact@v7
        with:
          name: failover-logs-${{ strategy.job-index }}
          path: target/failover/

  deferred-model:
    name: Deferred messages with 100 seeds
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --init --shm-size=1g
    env:
      CARGO_INCREMENTAL: "0"
      DEFERRED_SEEDS: "100"
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory '*'
      # This form runs Cargo directly. The tiers' runner would end a test that prints nothing for 15 minutes.
      - run: cargo xtask test --yes -- --workspace --all-features --test real deferred_model

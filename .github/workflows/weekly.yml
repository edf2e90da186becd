name: Weekly

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  scenario:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: [chaos --source wal, chaos --source polling, model --minutes 30, failover, alerts]
    # As root on Debian, xtask installs the packages that it needs. The init process reaps killed servers.
    container:
      image: rust:1.95-bookworm
      options: --init --shm-size=1g
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask ${{ matrix.command }} --yes
      - if: failure() && matrix.command == 'failover'
        uses: actions/upload-artifact@v4
        with:
          name: failover-logs
          path: target/failover/

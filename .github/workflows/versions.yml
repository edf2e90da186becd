name: PostgreSQL versions

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  first-tier:
    name: First tier on PostgreSQL ${{ matrix.postgres }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        postgres: [14, 15, 16, 17, 18]
    container:
      image: rust:1.100-bookworm
      options: --init --shm-size=1g
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # One test needs Debian's PostgreSQL for its translated messages, whichever version is selected.
      - run: cargo xtask install --yes
      - run: cargo xtask test --servers postgres=${{ matrix.postgres }} --yes

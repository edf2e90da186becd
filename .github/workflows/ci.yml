name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.extended && 'Second tier' || 'First tier' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        extended: [false, true]
    # As root on Debian, xtask installs the packages that it needs. The init process reaps killed servers.
    container:
      image: rust:1.95-bookworm
      options: --init --shm-size=1g
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with:
          key: extended-${{ matrix.extended }}
      - if: matrix.extended
        run: rustup component add clippy rustfmt
      - if: matrix.extended
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo xtask test --yes ${{ matrix.extended && '--extended' || '' }}

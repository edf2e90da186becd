name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.extended && 'Second tier' || 'First tier' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 200
    strategy:
      fail-fast: false
      matrix:
        extended: [false, true]
    # As root on Debian, xtask installs the packages that it needs. The init process reaps killed servers.
    container:
      image: rust:1.100-bookworm
      # The Helm tests run the relay in a user namespace with its own /proc, which Docker forbids by default.
      options: --init --shm-size=1g ${{ matrix.extended && '--privileged' || '' }}
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # The API check reads the latest release from the history.
          fetch-depth: 0
      # Some tests clone the checkout, which belongs to another user.
      - run: git config --global --add safe.directory '*'
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
          key: extended-${{ matrix.extended }}
      - if: matrix.extended
        run: rustup component add clippy rustfmt
      - if: matrix.extended
        uses: ./.github/actions/languages
      - run: cargo xtask test --yes ${{ matrix.extended && '--extended' || '' }}
        # This is enough for a run without caches. It ends before the job's limit, so that the cache is still saved.
        timeout-minutes: 180

  ordinary-user:
    name: Demo without root access
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          path: my projects
      # The runner has neither RabbitMQ nor micromamba, so xtask unpacks Ubuntu's packages.
      - run: cargo xtask demo --seconds 4
        working-directory: my projects

  plain-cargo:
    name: Plain cargo test
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The image has none of the tests' servers.
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
      - run: cargo test --locked

  macos:
    name: macOS
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - run: brew install postgresql@18 rabbitmq
      - run: cargo xtask demo --seconds 4
      - run: cargo test --locked --workspace --all-features --profile dev --no-run

  windows:
    name: The inbox crate on Windows
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - run: cargo check --locked --package postrider-inbox --features sqlx

  audit:
    name: Licences and advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo xtask audit

name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  weekly:
    uses: ./.github/workflows/weekly.yml

  versions:
    uses: ./.github/workflows/versions.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup target add "$(uname -m)-unknown-linux-musl"
      - run: cargo xtask dist --only relay
      - uses: actions/upload-artifact@v7
        with:
          name: postrider-${{ runner.arch }}
          path: target/dist/
          if-no-files-found: error

  libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/actions/languages
      - run: cargo xtask dist --only libraries
      - uses: actions/upload-artifact@v7
        with:
          name: postrider-libraries
          path: target/dist/
          if-no-files-found: error

  image:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - name: Build the image and run it once
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          [ "$GITHUB_REF_TYPE" != tag ] || [ "$GITHUB_REF_NAME" = "v$version" ]
          docker build --tag "postrider:$version" --build-arg "BUILD_COMMIT=$(git rev-parse --short HEAD)" \
            --file crates/postrider/dist/Dockerfile .
          docker run --rm "postrider:$version" --version
          docker save --output "postrider-image-$version-$(uname -m).tar" "postrider:$version"
          gzip postrider-image-*.tar
          # Compose names each image after the project and the service.
          docker tag "postrider:$version" postrider-init
          docker tag "postrider:$version" postrider-postrider
      - uses: actions/download-artifact@v8
        with:
          name: postrider-${{ runner.arch }}
          path: target/dist
      - name: Deliver one event with the image, and one with the Debian package
        timeout-minutes: 10
        env:
          COMPOSE_FILE: crates/postrider/dist/compose.yaml
        run: |
          trap 'docker compose logs; sudo journalctl --unit postrider; docker compose down --volumes' EXIT
          deliver() {
            docker compose exec -T rabbitmq rabbitmqctl purge_queue -p shop events
            wait_for_messages 0
            docker compose exec -T postgres psql -U postgres shop -c "select postrider.emit('order', '42', 'placed', '{}')"
            wait_for_messages 1
          }
          wait_for_messages() {
            for _ in $(seq 30); do
              queues=$(docker compose exec -T rabbitmq rabbitmqctl list_queues --silent -p shop name messages)
              [ "$queues" != $'events\t'"$1" ] || return 0
              sleep 2
            done
            echo "expected $1 messages in the queue events, found: $queues"
            return 1
          }
          docker compose up --detach --no-build
          deliver
          docker compose stop postrider

          sudo apt-get install --yes ./target/dist/postrider_*.deb
          # The package contains the static binary that is also published by itself.
          cmp /usr/bin/postrider target/dist/postrider-*-linux-musl
          sudo sed -i -E 's/^# (url = .*):PASSWORD@[a-z.]+/\1:relay@localhost/' /etc/postrider/postrider.toml
          sudo systemctl start postrider
          deliver
      - uses: actions/upload-artifact@v7
        with:
          name: postrider-image-${{ runner.arch }}
          path: postrider-image-*.tar.gz
          if-no-files-found: error

  draft:
    needs: [test, weekly, versions, build, libraries, image]
    # A random scenario or another project's new package can fail `test` and `weekly` without any change of ours.
    # Their failure therefore marks the draft instead of preventing it. `image` succeeds only after `build`.
    if: >-
      !cancelled() && github.ref_type == 'tag' && needs.versions.result == 'success'
      && needs.libraries.result == 'success' && needs.image.result == 'success'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: postrider-*
          merge-multiple: true
      - run: sha256sum [Pp]ostrider* > SHA256SUMS
      - name: Draft the release
        run: |
          title=$GITHUB_REF_NAME
          if [ "$CI_RESULT" != success ] || [ "$WEEKLY_RESULT" != success ]; then
            title="$title (review before publishing; CI: $CI_RESULT, weekly: $WEEKLY_RESULT)"
          fi
          gh release create "$GITHUB_REF_NAME" --draft --title "$title" --generate-notes [Pp]ostrider* SHA256SUMS
        env:
          CI_RESULT: ${{ needs.test.result }}
          WEEKLY_RESULT: ${{ needs.weekly.result }}
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

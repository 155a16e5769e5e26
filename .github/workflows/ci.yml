name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  only-python:
    name: tests with only Python installed
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-slim-bookworm
      options: --init
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      # With CI set, a test fails if its tool is missing.
      - run: env -u CI bash tools/test.sh
      - run: env -u CI bash tools/test.sh --rest

  all-tools:
    name: ${{ matrix.command || 'tests with all tools' }}
    strategy:
      fail-fast: false
      matrix:
        # An empty command runs the tests. The others are the sessions of `nox --tags release`.
        command: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '[""]' || '[
            "nox -s long_sample", "nox -s packages", "nox -s seeds_sample", "nox -s lowest", "nox -s django6",
            "nox -s embed", "nox -s newest", "nox -s scheduling"
          ]') }}
    runs-on: ubuntu-24.04
    container:
      image: debian:12
      # The tests create network namespaces and start a container engine, whose data cannot be on an overlay.
      options: --init --privileged --shm-size=6g
      volumes: [/var/lib/docker]
    timeout-minutes: ${{ matrix.command && 300 || 90 }}
    steps:
      - name: Install git, without which the checkout has no history
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests take earlier releases from the history
      - run: bash .ci/run ${{ matrix.command }}

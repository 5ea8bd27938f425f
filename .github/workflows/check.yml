# Together, these jobs run `make check`. tests/unit/packaging/test_workflow.py checks that.
name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # Debian 12 with make, Git and npm. Engines keep their data in /tmp, which must not be an overlay.
      image: node:26-bookworm
      options: --privileged --init --cgroupns=host --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        targets:
          - test
          - check-tools check-static test-unprivileged
          - check-tools test-slow
          - check-tools test-integration SHARD=1
          - check-tools test-integration SHARD=2
          - check-tools test-integration SHARD=3
          - check-tools test-integration SHARD=4
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Upgrade tests start from earlier releases.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make ${{ matrix.targets }}

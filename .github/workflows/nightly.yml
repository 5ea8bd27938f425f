# Together, these jobs run `make nightly`. No release waits for them: report a failure as a bug, with its seed.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # Debian 12 with make, Git and npm. Engines keep their data in /tmp, which must not be an overlay.
      image: node:26-bookworm
      options: --privileged --init --cgroupns=host --volume /tmp
    strategy:
      fail-fast: false
      matrix:
        stage:
          - soak
          - test-apps
          - test-week
          - test-backup-faults
          - chaos
          - test-rollouts
          - sim
          - test-vm-cluster
          - test-engine-20
          - test-engine-26
          - test-engine-28-containerd
          - test-engine-containerd
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Upgrade tests start from earlier releases.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make nightly STAGES=${{ matrix.stage }}

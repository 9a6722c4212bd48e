name: Full checks
on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        # Each step of `.ci/full` that runs without the lab, which needs cgroup v1. One runner lacks the time and the disk for all.
        # `ci.yml` runs the step `rest`.
        step: [advisories, variants, threads, optimized, fresh, clients, outside, objects, accidents, stores, alerts, gitops, setup, guest, rehearse, soak, mutants, upgrade, operator, newest, release, publish, install, minimal, macos, portable, fuzz]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      QUORATE_KUBERNETES: kind
      CARGO_PROFILE_DEV_DEBUG: 0
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build the releases.
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/lab/etcd/go.mod
          cache-dependency-path: tests/lab/etcd/go.sum
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: tests/clients/node/package.json
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup toolchain install
      - name: Let the tests mount small disks and create networks
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/full "$STEP"
        env:
          STEP: ${{ matrix.step }}
      - name: Keep the history of a failed scenario, whose faults no rerun would draw again
        if: failure() && matrix.step == 'outside'
        uses: actions/upload-artifact@v6
        with:
          name: outside
          path: target/outside
          overwrite: true

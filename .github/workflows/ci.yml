name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read
jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        # Without an argument, `.ci/run` runs its main steps.
        part: ["", rest]
    runs-on: ubuntu-24.04
    timeout-minutes: 150 # Enough for two cores and an empty cache.
    env:
      # The lab needs cgroup v1.
      QUORATE_KUBERNETES: kind
      # A runner has 14 GB of disk.
      CARGO_PROFILE_DEV_DEBUG: 0
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade test builds the last release.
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
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup toolchain install
      - name: Cache the tools
        uses: actions/cache@v5
        with:
          path: ~/.cache/kube-lab
          key: tools-ubuntu-24.04-${{ matrix.part }}-${{ hashFiles('tests/lab/install', 'tests/lab/etcd*/go.sum') }}
      - name: Cache the compiled dependencies and the last release
        uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/quorate-ci/target
          # Without `restore-keys`, old builds cannot fill the disk.
          key: target-ubuntu-24.04-${{ matrix.part }}-${{ hashFiles('Cargo.*', 'rust-toolchain.toml', 'tests/data/releases/list.txt', '.github/workflows/ci.yml') }}
      - name: Let the tests mount small disks
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.part }}

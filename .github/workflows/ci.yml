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
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade test builds the last release.
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/lab/etcd/go.mod
          cache-dependency-path: tests/lab/etcd/go.sum
      - name: Let the tests mount small disks
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          QUORATE_KUBERNETES: kind

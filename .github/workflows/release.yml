# Needs the variable IMAGE_REPOSITORY (HOST/NAMESPACE/quorate) and the secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
jobs:
  test:
    uses: ./.github/workflows/ci.yml
  build:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # A release is built from its sources alone, without a cache.
    steps:
      - uses: actions/checkout@v5
      - name: Check the tag and the repository before the long builds
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml || { echo "the tag is not the version in Cargo.toml"; exit 1; }
          [[ $IMAGE_REPOSITORY == *.*/*/* ]] || { echo "set the variable IMAGE_REPOSITORY to HOST/NAMESPACE/quorate"; exit 1; }
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/lab/etcd/go.mod
          cache: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup toolchain install
      - name: Let the tests mount small disks
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/release "$IMAGE_REPOSITORY"
        env:
          CARGO_PROFILE_DEV_DEBUG: 0 # A runner has 14 GB of disk.
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.architecture }}
          path: target/dist
          overwrite: true # For "Re-run all jobs".
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: .ci/releasing/release-macos
      - uses: actions/upload-artifact@v6
        with:
          name: macos
          path: target/dist
          overwrite: true
  publish:
    needs: [test, build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    concurrency: publish-${{ github.ref }}
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          path: dist
      - run: .ci/releasing/publish "$GITHUB_REF_NAME" "$IMAGE_REPOSITORY" dist
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}

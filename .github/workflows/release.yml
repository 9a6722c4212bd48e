# Needs the variable IMAGE_REPOSITORY (HOST/PATH) and the secrets REGISTRY_USER and REGISTRY_PASSWORD.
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
        # The binaries need the glibc of their build machine, or a newer one.
        include:
          - {architecture: amd64, runner: ubuntu-22.04}
          - {architecture: arm64, runner: ubuntu-22.04-arm}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
      - run: .ci/release "${IMAGE_REPOSITORY:?set this variable in the settings of the repository}"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/dist
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          path: dist
      - run: .ci/publish "$GITHUB_REF_NAME" "$IMAGE_REPOSITORY" dist
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}

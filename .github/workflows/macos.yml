# No release depends on this workflow, because the server on macOS is only for development.
name: Demo on macOS
on:
  push:
    branches: [main]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  demo:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - name: Install the GNU tools that the script needs
        run: |
          brew install bash coreutils gnu-sed
          for formula in coreutils gnu-sed; do
            echo "$(brew --prefix "$formula")/libexec/gnubin" >> "$GITHUB_PATH"
          done
      - run: cargo build --locked --bin quorate
      - run: .ci/releasing/demo target/debug/quorate

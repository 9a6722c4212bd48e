# shellcheck shell=bash disable=SC2034 # The including scripts use the variables.
# Shared by `.ci/run`, `.ci/full` and `.ci/steps/fresh`, which include this file at the top of the repository.

cache=${QUORATE_CI_CACHE:-$HOME/.cache/quorate-ci}
# A contributor's checks share `target` with `cargo run` and `cargo test`. CI has a new checkout each time, so it keeps
# the compiled dependencies in the cache, and has no use for incremental builds.
if [ -n "${CI:-}" ]; then
  export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target} CARGO_INCREMENTAL=0
fi
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TERM_COLOR=never
# Whole batches of seeds, the tests of large data, and the data of every release.
export QUORATE_LONG=1
# The tests of large data compute more than they wait, so fewer tests run at once than in `.cargo/config.toml`.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-6}

# Each mode of the simulator, after the number of seeds that `.ci/full` runs.
simulations=(
  "1000 --members 1"
  "300 --members 3,5"
  "100 --members 3,5 --users"
  "100 --members 3,5 --locks"
  "100 --members 3,5 --recover"
  "80 --members 3,5 --slow-disks"
  "220 --members 1,3,5 --full-store"
  "200 --members 3,5 --damage"
  "240 --members 3,5 --divergence"
  "200 --members 3,5 --mixed"
  "60 --members 3,5 --mixed --compress"
  "60 --members 3,5 --damage --compress"
  "60 --sweep"
  "20 --sweep --compress"
  "300 --archive"
)

# Runs each mode, with its number of seeds divided by DIVISOR.
simulate() { # BINARY DIVISOR [FIRST-SEED]
  local simulation words status=0
  for simulation in "${simulations[@]}"; do
    read -ra words <<< "$simulation"
    show "$1" "${words[@]:1}" --seeds $((words[0] / $2)) --from "${3:-1}" || status=1
  done
  return $status
}

# Compares Quorate with etcd, with the numbers of requests divided by DIVISOR. Only the first run uses the disk.
diff_random() { # BINARY DIVISOR
  use etcd
  show "$1" --etcd "$(command -v etcd)" --seed 1 --ops $((20000 / $2))
  in_memory
  show "$1" --etcd "$(command -v etcd)" --seed 2 --users --ops $((5000 / $2))
  show "$1" --etcd "$(command -v etcd)" --seed 3 --members 3 --ops $((10000 / $2))
}

# Prints a command and runs it.
show() {
  echo "+ $*"
  "$@"
}

# Runs tests, and fails if one of them lacks a tool or a permission.
skipping_nothing() { # COMMAND...
  local log status=0
  log=$(mktemp)
  show "$@" 2>&1 | tee "$log" || status=1
  if grep 'skipped: ' "$log"; then
    echo "a test was skipped; docs/contributing/testing.md names its needs" >&2
    status=1
  fi
  rm "$log"
  return $status
}

# Installs the Debian packages of those commands that are missing. Only then does it need root.
need() { # COMMAND=PACKAGE[,PACKAGE]...
  local tool packages missing=()
  for tool in "$@"; do
    IFS=, read -ra packages <<< "${tool#*=}"
    command -v "${tool%%=*}" > /dev/null || missing+=("${packages[@]}")
  done
  .ci/steps/packages "${missing[@]}"
}

# The allocator and the TLS library are written in C.
need_compiler() {
  need cc=gcc,libc6-dev make=make
}

# Puts programs of `tests/lab/install` on the PATH.
use() { # PART...
  local bin
  bin=$(tests/lab/install "$@")
  PATH=$bin:$PATH
}

# Moves temporary files to memory. Under load, a sync to a shared disk can outlast the timeouts of requests and leases.
in_memory() {
  if [ "$(df --output=avail -BG /dev/shm | tr -dc 0-9)" -ge 8 ] && ! findmnt -no OPTIONS /dev/shm | grep -q noexec; then
    export TMPDIR=/dev/shm
  fi
}

# Runs the function `step_NAME` in a subshell. A failure ends only that step, and is added to `failed`.
failed=()
last_words=
run_step() { # NAME
  local from=$SECONDS status log
  log=$(mktemp)
  echo "== $1"
  # Bash would ignore `set -e` in the condition of an `if`.
  set +e
  (set -e; "step_${1//-/_}") 2>&1 | tee "$log"
  status=${PIPESTATUS[0]}
  set -e
  if [ "$status" = 0 ]; then
    echo "== $1: passed in $((SECONDS - from)) s"
  else
    echo "== $1: FAILED in $((SECONDS - from)) s"
    failed+=("$1")
    last_words+="== the end of $1"$'\n'$(tail -n 40 "$log" | cut -c -400)$'\n'$(failed_tests "$log")$'\n'
  fi
  rm "$log"
}

# Prints the end of the output of the first failed Rust tests, without backtraces. With `--no-fail-fast`, other targets
# run after them, so the end of a step's log does not say why they failed.
failed_tests() { # LOG
  local name
  sed -n 's/^---- \(.*\) stdout ----$/\1/p' "$1" | sed -n 1,3p | while read -r name; do
    echo "== the end of $name"
    awk -v head="---- $name stdout ----" '
      /^(---- .* stdout ----|failures:)$/ { is_inside = $0 == head; next }
      is_inside && NF && !/^ +([0-9]+:|at) /' "$1" | tail -n 20 | cut -c -400
  done
}

# Reports the result of all steps.
finish() {
  if [ ${#failed[@]} -gt 0 ]; then
    # A CI service may keep only the end of the output.
    echo "$last_words== failed: ${failed[*]}" >&2
    return 1
  fi
  echo "== all steps passed in $((SECONDS / 60)) min $((SECONDS % 60)) s"
}

# Answers `--list` and `--help`, and refuses an unknown step. Each line of LIST begins with the name of a step.
check_arguments() { # LIST ARGUMENT...
  local name names
  names=$(cut -d ' ' -f 1 <<< "$1")
  for name in "${@:2}"; do
    case $name in
      --list) echo "$1"; exit 0 ;;
      --help | -h) sed -n '2,/^[^#]/s/^# \?//p' ".ci/${0##*/}"; exit 0 ;;
    esac
    if ! grep -qxF -- "$name" <<< "$names"; then
      echo "unknown step '$name'; choose from: ${names//$'\n'/ }" >&2
      exit 2
    fi
  done
}

# With `--workspace`, all release builds share their compiled dependencies.
build_release() { # BINARY...
  cargo build --release --workspace "${@/#/--bin=}"
}

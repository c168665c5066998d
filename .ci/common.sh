# shellcheck shell=bash
# Shared by the scripts of this folder, which source it in the top directory. Tools are installed below
# target/tools where possible, and no service is ever installed.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/tools
mkdir -p "$tools/bin"
export PATH=$tools/bin:$PATH:/usr/sbin:/sbin
# A test that this machine cannot run fails; see tests/nodes/processes/skip.rs.
export FAIL_ON_SKIP=${FAIL_ON_SKIP:-1}
# The lone nodes of tests replace no lost member.
export DISTRIBKV_FOUNDING_WAIT_MS=0
export RUSTC_WRAPPER=${RUSTC_WRAPPER-$PWD/.ci/rustc}
# The test programs that a plain `cargo test` leaves out.
# shellcheck disable=SC2034 # The scripts use it.
second_tier=(--test nodes --test disks --test worlds)

fail() {
  echo "$0: $*" >&2
  exit 1
}

heading() {
  printf '\n==== %s (after %d:%02d)\n' "$*" $((SECONDS / 60)) $((SECONDS % 60))
}

# end_group ID: sends SIGTERM to a process group, and SIGKILL to what remains after 20 s.
end_group() {
  kill -- "-$1" || return 0
  for _ in {1..20}; do
    sleep 1
    kill -0 -- "-$1" || return 0
  done
  kill -KILL -- "-$1" || true
} 2>/dev/null

# within TIME COMMAND: runs a program or a function, and ends all its processes after a time such as 10m.
within() (
  set -m
  "${@:2}" </dev/null &
  job=$!
  {
    sleep "$1"
    echo "$0: not finished after $1: ${*:2}" >&2
    end_group "$job"
  } &
  timer=$!
  set +m
  disown "$timer"
  trap 'kill -KILL -- "-$timer" 2>/dev/null || true; end_group "$job"' EXIT
  wait "$job"
)

# wait_until COMMAND: repeats a program or a function until it succeeds, or exits after five minutes.
wait_until() {
  local deadline=$((SECONDS + 300))
  until "$@"; do
    ((SECONDS < deadline)) || fail "no success after five minutes: $*"
    sleep 1
  done
}

has() {
  command -v "$1" >/dev/null
}

apt_get() {
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends "$@" >/dev/null
}

# prepare_apt PACKAGE: updates the package lists once, or exits if this package cannot be installed.
prepare_apt() {
  [[ -z ${is_apt_prepared:-} ]] || return 0
  { has apt-get && ((EUID == 0)); } || fail "install the package $1; doing so here needs root and apt-get"
  apt_get update || fail "apt-get update failed, so the package $1 cannot be installed"
  is_apt_prepared=1
}

install_package() {
  prepare_apt "$1"
  apt_get install "$1" || fail "cannot install the Debian package $1"
}

# need PROGRAM PACKAGE: installs a Debian package if the program is missing.
need() {
  has "$1" || install_package "$2"
}

# need_unpacked PROGRAM PACKAGE: the same for the package of a server. Installing it would start a service,
# so this only extracts the program and installs its libraries.
need_unpacked() {
  ! has "$1" || return 0
  prepare_apt "$2"
  local dir=$tools/unpacked libraries
  rm -rf "$dir"
  mkdir "$dir"
  (cd "$dir" && apt_get -o APT::Sandbox::User=root download "$2") || fail "cannot download the package $2"
  mapfile -t libraries < <(dpkg-deb -f "$dir"/*.deb Depends | sed 's/, /\n/g' | grep -P '^lib(?!js-)')
  apt_get satisfy "${libraries[@]}" || fail "cannot install the libraries of the package $2"
  dpkg-deb -x "$dir"/*.deb "$dir"
  mv "$dir"/usr/*bin/"$1" "$tools/bin/" || fail "the package $2 has no program $1"
  rm -r "$dir"
}

need_python() {
  python3 -c 'import ensurepip' 2>/dev/null || install_package python3-venv
}

# The programs that tests/nodes and tests/clients/run call.
install_test_tools() {
  has cargo || fail "Rust is not installed: https://rustup.rs"
  has go || fail "Go is not installed: https://go.dev/dl; tests/clients/etcd_go/go.mod names the version"
  [[ $FAIL_ON_SKIP == 0 ]] || ((EUID == 0)) || fail "some tests need root; FAIL_ON_SKIP=0 lets them skip"
  local program
  for program in chrt fallocate fsfreeze prlimit setpriv taskset unshare; do
    need "$program" util-linux
  done
  need losetup mount
  need ip iproute2
  need mkfs.ext4 e2fsprogs
  need perl perl-base
  need curl curl
  need git git
  need openssl openssl
  need strace strace
  need jq jq
  need npm npm
  need_python
  need_unpacked promtool prometheus
  need_unpacked haproxy haproxy
  need_unpacked nginx nginx
}

# cargo_test ARGUMENTS: runs `cargo test`, appends its output to $log, and fails if no test has run. Only the log
# gets the times of `.ci/timed-test`.
cargo_test() {
  local output=${log:?}.last
  cargo test --locked "$@" 2>&1 | tee "$output" | tee -a "$log" | sed -uE 's/ <[0-9.]+s>$//' || {
    # A later test program may have pushed the reason far up.
    sed -n '/^failures:$/,/^test result:/p' "$output" | cut -c -300 | tail -n 150
    grep -A 3 ' panicked at ' "$output" | cut -c -600 | tail -n 20 || true
    fail "cargo test $* failed"
  }
  grep -qE '^test result: ok\. [1-9]' "$output" || fail "no test has run: cargo test $*"
}

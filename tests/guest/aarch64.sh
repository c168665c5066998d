#!/usr/bin/env bash
# Runs three nodes of the image for aarch64 under qemu-user, and kills them while a client writes. qemu-user has no
# io_uring, and keeps the memory order of the host. `.ci/long aarch64` runs this in a network namespace.
set -euo pipefail
image=$(realpath "${1:?usage: $0 IMAGE.oci.tar}")
cd "$(dirname "$0")/../.."
source .ci/common.sh

dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; wait; tail -n 20 "$dir"/*.log; rm -rf "$dir"' EXIT
mkdir "$dir/image"
tar -xf "$image" -C "$dir/image"
umoci raw unpack --rootless --image "$dir/image:$(umoci list --layout "$dir/image")" "$dir/root"
kvserver=(qemu-aarch64 -L "$dir/root" "$dir/root/usr/local/bin/kvserver")
peers=127.0.0.1:10001,127.0.0.1:10002,127.0.0.1:10003
nodes=()
ip link set lo up

kvctl() {
  qemu-aarch64 -L "$dir/root" "$dir/root/usr/local/bin/kvctl" --endpoints "$peers" --timeout 60s "$@"
}

# start ID...
start() {
  local id
  for id; do
    "${kvserver[@]}" --id "$id" --peers "$peers" --data-dir "$dir/node-$id" --profile dev --shards 2 \
      --election-timeout-ms 5000 --heartbeat-ms 500 >>"$dir/node-$id.log" 2>&1 &
    nodes[id]=$!
  done
  wait_until kvctl status >/dev/null
}

# crash ID...: fails if a node has ended by itself.
crash() {
  local id status
  for id; do
    kill -9 "${nodes[id]}"
  done
  for id; do
    status=0
    wait "${nodes[id]}" 2>/dev/null || status=$?
    ((status == 128 + 9))
  done
}

# Writes to both APIs, and records each acknowledged write as `scan` prints it.
write() {
  local number=0 keyspace
  until [[ -e $dir/stop ]]; do
    number=$((number + 1))
    for keyspace in native etcd; do
      if kvctl --keyspace "$keyspace" put "key-$number" "value-$number" >/dev/null; then
        printf 'key-%d\tvalue-%d\n' "$number" "$number" >>"$dir/$keyspace"
      fi
    done
  done
}

has_written() {
  (($(wc -l <"$dir/native") >= $1 && $(wc -l <"$dir/etcd") >= $1))
}

wait_for_writes() {
  wait_until has_written $(($(wc -l <"$dir/native") + 3))
}

touch "$dir"/{native,etcd}
start 1 2 3
write &
writer=$!
for id in 1 2 3; do
  wait_for_writes
  echo "kill -9 of node $id"
  crash "$id"
  wait_for_writes
  start "$id"
done
echo "kill -9 of all nodes"
crash 1 2 3
start 1 2 3
wait_for_writes
touch "$dir/stop"
wait "$writer"

kvctl status
for keyspace in native etcd; do
  kvctl --keyspace "$keyspace" scan >"$dir/found"
  lost=$(comm -23 <(sort "$dir/$keyspace") <(sort "$dir/found"))
  [[ -z $lost ]] || fail "lost in $keyspace: $lost"
  echo "$keyspace has all $(wc -l <"$dir/$keyspace") acknowledged writes"
done
crash 1 2 3
for id in 1 2 3; do
  "${kvserver[@]}" verify --data-dir "$dir/node-$id"
  : >"$dir/node-$id.log"
done
echo ok

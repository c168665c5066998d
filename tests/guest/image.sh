#!/usr/bin/env bash
# Runs an OCI image under runc as the user nobody, with the seccomp profile of the manual. `.ci/long image` runs it.
set -euo pipefail
image=$(realpath "${1:?usage: $0 IMAGE.oci.tar}")
cd "$(dirname "$0")/../.."
source .ci/common.sh

dir=$(mktemp -d)
trap 'container delete --force node 2>/dev/null || true; cat "$dir/log"; rm -rf "$dir"' EXIT
mkdir "$dir"/{image,data,state}
touch "$dir/log"
tar -xf "$image" -C "$dir/image"
chown -R nobody "$dir"

as_nobody() {
  setpriv --reuid nobody --regid nogroup --clear-groups "$@"
}

container() {
  as_nobody runc --root "$dir/state" "$@"
}

# start COMMAND: the container gets a read-only root, a volume, and a network with only a loopback interface.
start() {
  jq --slurpfile profile tuning/host/seccomp.json --arg data "$dir/data" '
    .process.terminal = false | .process.args = $ARGS.positional | .root.readonly = true
    | .mounts += [{source: $data, destination: "/data", type: "none", options: ["bind"]}]
    | .linux.namespaces += [{type: "network"}]
    | .linux.seccomp = ($profile[0] | del(.archMap))
  ' "$dir/image-config.json" --args -- "$@" >"$dir/bundle/config.json"
  container run --detach --bundle "$dir/bundle" node </dev/null >>"$dir/log" 2>&1
}

is_stopped() {
  [[ $(container state node | jq -r .status) == stopped ]]
}

# stop SIGNAL
stop() {
  container kill node "$1"
  wait_until is_stopped
  container delete node
}

inside() {
  ! is_stopped || fail "the container has stopped"
  container exec node "$@"
}

kvctl() {
  inside kvctl --endpoints localhost:10001 "$@"
}

as_nobody umoci unpack --rootless --image "$dir/image:$(as_nobody umoci list --layout "$dir/image")" "$dir/bundle"
cp "$dir/bundle/config.json" "$dir/image-config.json"
[[ $(jq -c .process.args "$dir/image-config.json") == '["kvserver"]' ]]

echo "the image has a name for containerd and for Docker, and an os-release for scanners"
name=docker.io/library/distribkv:$(umoci list --layout "$dir/image")
[[ $(jq -r '.manifests[0].annotations["io.containerd.image.name"]' "$dir/image/index.json") == "$name" ]] ||
  fail "index.json lacks the name $name"
skopeo --insecure-policy copy --quiet "docker-archive:$image:$name" "dir:$dir/copy"
grep -q '^ID=' "$dir/bundle/rootfs/etc/os-release"

echo "the default command listens only on loopback, and another address needs credentials"
start sh -c 'cd /data && exec kvserver'
wait_until kvctl status
[[ $(inside netstat -ltn | awk '/^tcp/ && $4 !~ /^(127\.0\.0\.1|::1):/') == '' ]] || fail "a port is open"
status=0
inside kvserver --data-dir /data/open --profile dev --listen 0.0.0.0:10002 || status=$?
((status == 2))
stop TERM

echo "a write survives SIGKILL, and a change from io_uring to epoll"
start kvserver --data-dir /data/node --profile dev --io io_uring
wait_until kvctl put greeting hello
[[ $(stat -c %U "/proc/$(container state node | jq .pid)") == nobody ]]
stop KILL
start kvserver --data-dir /data/node --profile dev --io epoll
wait_until kvctl status
[[ $(kvctl get greeting) == hello ]]
kvctl backup /data/backup
inside etcd --version | grep '^etcd Version'
inside grep -q 'BEGIN CERTIFICATE' /etc/ssl/certs/ca-certificates.crt
stop TERM

echo "the shell runs a restore as the Helm chart does"
start sh -ec 'kvserver restore "$@"; touch /data/done; trap "exit 0" TERM; sleep infinity & wait' \
  sh --from /data/backup --data-dir /data/restored --profile dev
wait_until inside test -e /data/done
wait_until inside pidof sleep
stop TERM
start kvserver --data-dir /data/restored --profile dev
wait_until kvctl status
[[ $(kvctl get greeting) == hello ]]
stop TERM
: >"$dir/log"
echo ok

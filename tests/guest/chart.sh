#!/usr/bin/env bash
# Operates the Helm chart on a real kubelet. `.ci/long chart` runs it.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."
source .ci/common.sh

usage() {
  cat <<'END'
Usage: CHART_KUBECONFIG=FILE CHART_IMAGE=REPOSITORY:TAG tests/guest/chart.sh [CASE ...]

  scale     three pods with TLS grow to eight in three zones, and shrink to seven
  repair    a release gets zones in a rollout, and replaces a lost volume
  restore   an archive is spread over eleven pods

It needs helm, kubectl, jq and openssl, and:

  CHART_KUBECONFIG   an administrator's access to a throwaway cluster: Kubernetes 1.31 or later on one node,
                     with DNS, 8 GiB of memory, and a default storage class that provides 26 volumes
  CHART_IMAGE        an image of tuning/host/package.sh that this node has, or can pull

It uses no other kubeconfig. It labels the node, and leaves the chart's admission policies behind. A failed
case also leaves its namespace.
END
}

zones=(a b c)
zone_label=distribkv/trial-zone
with_zones="zones={a,b,c}"
members=app.kubernetes.io/name=distribkv
key_count=500

kube() {
  kubectl --namespace "$namespace" "$@"
}

kvctl() {
  kube exec distribkv-0 -- kvctl "$@"
}

install_release() {
  helm --namespace "$namespace" install distribkv tuning/chart --values "$dir/values.yaml" --set "$1" >/dev/null
}

upgrade_release() {
  helm --namespace "$namespace" upgrade distribkv tuning/chart --reuse-values --set "$1" >/dev/null
}

uninstall_release() {
  # With --wait, Helm 4.2 can fail while an object is still terminating.
  helm --namespace "$namespace" uninstall distribkv
  wait_until holds '.items == []' kube get pods
}

peer_url() {
  echo "https://distribkv-$1.distribkv-members.$namespace.svc:2380"
}

# holds FILTER COMMAND: whether a filter of jq is true for the output of a command.
holds() {
  "${@:2}" --output=json | jq --exit-status "$1" >/dev/null
}

wait_for_pods() {
  wait_until holds ".status | .replicas == $1 and .readyReplicas == $1" \
    kube get statefulset distribkv
}

# The one node takes turns in the zones. Running pods stay when its label changes.
enter_zone() {
  kubectl label nodes --all --overwrite "$zone_label=$1" >/dev/null
}

# schedule FIRST LAST: these new pods start in their zones, and not before.
schedule() {
  local zone index pod
  for zone in 0 1 2; do
    for index in $(seq "$1" "$2"); do
      if ((index % 3 >= zone)); then
        wait_until holds .status.conditions kube get pod "distribkv-$index"
        holds '.spec.nodeName == null' kube get pod "distribkv-$index" || fail "pod $index is in a wrong zone"
      fi
    done
    enter_zone "${zones[zone]}"
    for index in $(seq "$1" "$2"); do
      if ((index % 3 == zone)); then
        pod=apps.kubernetes.io/pod-index=$index
        # The member and its anchor.
        wait_until holds '.items | length == 2' kube get pods -l "$pod" --field-selector status.phase=Running
      fi
    done
  done
  enter_zone none
}

write_keys() {
  jq --null-input --compact-output "range($key_count) | {key: \"key-\\(.)\", value: tostring}" |
    kube exec --stdin distribkv-0 -- kvctl import --timeout 1m
  kvctl --keyspace etcd put greeting hello
  kvctl scan >"$dir/keys"
  [[ $(wc -l <"$dir/keys") == "$key_count" ]]
}

check_keys() {
  kvctl scan --timeout 1m | diff - "$dir/keys"
  [[ $(kvctl --keyspace etcd get greeting) == hello ]]
}

# check_placement COUNT: each member has the zone of its pod and a share, and each shard is in all zones.
check_placement() {
  kvctl placement --wait --timeout 2m
  holds ".members | length == $1 and all(.state == \"voter\" and .replicas > 0)" kvctl placement
  holds '.members | all(.zone == ["a", "b", "c"][(.name | ltrimstr("distribkv-") | tonumber) % 3])' kvctl placement
  holds '.survives.zone and (.shards | all(.holders | length == 3))' kvctl placement
}

first_container() {
  kube get pod distribkv-0 --output 'jsonpath={.status.containerStatuses[0].containerID}'
}

case_scale() {
  local first index
  install_release "$with_zones"
  schedule 0 2
  wait_for_pods 3
  first=$(first_container)
  write_keys
  kvctl placement set --replicas 3
  for index in {3..7}; do
    kvctl member add "distribkv-$index" --peer-urls "$(peer_url "$index")" >/dev/null
  done
  upgrade_release initialClusterState=existing,replicas=8
  schedule 3 7
  wait_for_pods 8
  kvctl member list --wait --timeout 2m
  kvctl placement resume
  check_placement 8

  kvctl member remove distribkv-7 --timeout 2m
  upgrade_release replicas=7
  kube delete pvc data-distribkv-7 --timeout 5m
  wait_for_pods 7
  check_placement 7
  check_keys
  [[ $(first_container) == "$first" ]] || fail "scaling has restarted a member"
}

case_repair() {
  install_release replicas=3
  wait_for_pods 3
  write_keys
  enter_zone a
  upgrade_release 'initialClusterState=existing,zones={a}'
  kube rollout status statefulset distribkv --timeout 10m
  wait_for_pods 3
  wait_until kvctl placement set --replicas 3

  kube delete pvc data-distribkv-1 --wait=false
  kube delete pod distribkv-1 --timeout 5m
  kvctl member replace distribkv-1 distribkv-1 --peer-urls "$(peer_url 1)" --timeout 1m
  kvctl member list --wait --timeout 5m
  kvctl placement --wait --timeout 2m
  wait_for_pods 3
  holds '.members | map(.node) == [1, 3, 4] and all(.zone == "a" and .replicas == 8)' kvctl placement
  check_keys
}

is_archived() {
  local list=(kube exec deploy/distribkv-archive -- kvctl archive list /archive/store --output=json)
  [[ $("${list[@]}") == *'"span"'* && $("${list[@]}" --native) == *'"native"'* ]]
}

case_restore() {
  local index
  kube create --filename - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: archive}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
END
  install_release replicas=1
  wait_for_pods 1
  write_keys
  upgrade_release archive.claimName=archive,archive.url=/archive/store
  kube rollout status deployment distribkv-archive --timeout 5m
  wait_until is_archived
  uninstall_release
  kube delete pvc --selector "$members" --timeout 5m

  # With eleven pods, the order of the names differs from that of the numbers.
  install_release "$with_zones,replicas=11,archive.claimName=archive,restore.from=/archive/store,restore.replicas=3"
  schedule 0 10
  wait_for_pods 11
  for index in {0..10}; do
    kube logs "distribkv-$index" >"$dir/log"
    grep 'holds [23] of 8 shards' "$dir/log"
    grep -q -- "--zone ${zones[index % 3]}" "$dir/log"
  done
  uninstall_release
  install_release "$with_zones,replicas=11,initialClusterState=existing"
  schedule 0 10
  wait_for_pods 11
  check_placement 11
  check_keys
}

create_namespace() {
  local new=(env --chdir "$dir" openssl req -x509 -noenc -days 90 -newkey ec -pkeyopt ec_paramgen_curve:P-256)
  kubectl create namespace "$namespace"
  kubectl label namespace "$namespace" pod-security.kubernetes.io/enforce=restricted
  "${new[@]}" -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt
  "${new[@]}" -subj /CN=distribkv -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt \
    -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
    -addext "subjectAltName=DNS:*.distribkv-members.$namespace.svc"
  kube create secret generic distribkv-tls --from-file="$dir"/{tls.crt,tls.key,ca.crt}
}

finish() {
  rm -rf "$dir"
  if [[ -n $namespace ]]; then
    kube get pods
    kube logs --selector "$members" --prefix --tail 8 --ignore-errors
  fi
}

(($#)) || set -- scale repair restore
for name; do
  [[ $name != -h && $name != --help ]] || { usage && exit 0; }
  declare -F "case_$name" >/dev/null || { usage >&2 && fail "unknown case: $name"; }
done
[[ -f ${CHART_KUBECONFIG:-} && ${CHART_IMAGE:-} == ?*:?* ]] ||
  { usage >&2 && fail "set CHART_KUBECONFIG and CHART_IMAGE"; }
hash helm kubectl jq openssl
export KUBECONFIG=$CHART_KUBECONFIG
# With these variables, or without a context, the tools would select another cluster.
unset "${!HELM_KUBE@}" "${!KUBERNETES_@}"
kubectl config view --minify >/dev/null
holds '.items | length == 1' kubectl get nodes || fail "$CHART_KUBECONFIG must name a cluster of one node"

dir=$(mktemp -d) namespace=''
trap finish EXIT
set -E
trap 'echo "$0: failed in line $LINENO, called from line ${BASH_LINENO[0]}" >&2' ERR
cat >"$dir/values.yaml" <<END
image: {repository: "${CHART_IMAGE%:*}", tag: "${CHART_IMAGE##*:}"}
profile: dev
resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {cpu: 1, memory: 1Gi}}
persistence: {size: 2Gi}
antiAffinity: {required: false}
tls: {secretName: distribkv-tls}
zoneLabel: $zone_label
END
for name; do
  heading "$name"
  namespace=distribkv-$name-$RANDOM
  create_namespace
  enter_zone none
  "case_$name"
  kubectl delete namespace "$namespace" --timeout 5m
  namespace=''
done
heading ok

#!/usr/bin/env bash
# Operates the Helm chart on a real kubelet. `.ci/long chart` runs it.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."
source .ci/common.sh

usage() {
  cat <<'END'
Usage: VARIABLE=VALUE ... tests/guest/chart.sh [CASE ...]

  scale       three pods grow to eight in three zones, and shrink to seven
  repair      a release keeps strangers out, gets zones in a rollout, and replaces a lost volume
  restore     an archive is spread over eleven pods
  rollback    the lone founder of a grown release loses its volume after a rollback
  open        an open release of 0.7.0 is upgraded, and then protected, while a client writes
  protected   a release of 0.7.0 with certificates and access control is upgraded while a client writes

It needs git, helm, kubectl, jq and openssl, and:

  CHART_KUBECONFIG      an administrator's access to a throwaway cluster: Kubernetes 1.31 or later on one node,
                        with DNS, 8 GiB of memory, and a default storage class that provides 35 volumes
  CHART_IMAGE           REPOSITORY:TAG of an image of tuning/host/package.sh that this node has, or can pull
  CHART_EARLIER_IMAGE   the same for 0.7.0, which the last two cases need

It uses no other kubeconfig. It labels the node, and leaves the chart's admission policies behind. A failed
case also leaves its namespace.
END
}

zones=(a b c)
zone_label=distribkv/trial-zone
with_zones="zones={a,b,c}"
members=app.kubernetes.io/name=distribkv
key_count=500
# 0.7.0, whose chart is open by default.
earlier_release=0f4ddfb2

kube() {
  kubectl --namespace "$namespace" "$@"
}

kvctl() {
  kube exec distribkv-0 -- kvctl "$@"
}

# install_release VALUES [CHART]
install_release() {
  helm --namespace "$namespace" install distribkv "${2:-tuning/chart}" --values "$dir/values.yaml" --set "$1" >/dev/null
}

image_values() {
  echo "image.repository=${1%:*},image.tag=${1##*:}"
}

install_earlier_release() {
  git archive "$earlier_release" tuning/chart | tar --extract --directory "$dir"
  install_release "$(image_values "$CHART_EARLIER_IMAGE"),$1" "$dir/tuning/chart"
  wait_for_pods 3
  helm --namespace "$namespace" upgrade distribkv "$dir/tuning/chart" --reuse-values \
    --set initialClusterState=existing >/dev/null
}

upgrade_release() {
  helm --namespace "$namespace" upgrade distribkv tuning/chart --reuse-values --set "$1" >/dev/null
}

roll_out() {
  upgrade_release "$1"
  kube rollout status statefulset distribkv --timeout 10m
  wait_for_pods 3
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

# start_client NAME SECRET SCRIPT: runs a pod outside of the release, with the Secret in /tls if that exists.
start_client() {
  kube create --filename - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 20002, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: tls, secret: {secretName: $2, optional: true}}]
  containers:
    - name: client
      image: $CHART_IMAGE
      command: [sh, -c, $(jq --null-input --arg script "$3" '$script')]
      volumeMounts: [{name: tls, mountPath: /tls}]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
END
  kube wait --for condition=Ready "pod/$1" --timeout 5m
}

# start_writer SCHEME [SECRET]: writes a new key each second, and logs the outcomes.
start_writer() {
  local flags="--endpoints $1://distribkv.$namespace.svc:2379 --timeout 1m"
  [[ $1 == http ]] || flags+=' --cacert /tls/ca.crt --cert /tls/tls.crt --key /tls/tls.key'
  start_client writer "${2:-none}" "i=0; while sleep 1; do
    i=\`expr \$i + 1\`; kvctl $flags put $1-\$i x >/dev/null && echo $1-\$i || echo failed; done"
}

# Every write has succeeded, and is stored.
check_writer() {
  kube logs writer >"$dir/written"
  kube delete pod writer
  kvctl scan --prefix http | cut --fields 1 >"$dir/stored"
  [[ -s $dir/written ]] || fail "the client has written nothing"
  ! grep --invert-match --line-regexp --fixed-strings --file "$dir/stored" "$dir/written" ||
    fail "these writes have failed, or are lost"
  echo "$(wc -l <"$dir/written") writes are stored"
  kvctl delete --prefix http
}

# is_stranger_refused ARGUMENTS: exits if kvctl is served. A timeout without a cause does not count as a refusal.
is_stranger_refused() {
  local output status=0
  output=$(kube exec stranger -- kvctl --cacert /tls/ca.crt --timeout 1s "$@" 2>&1) || status=$?
  # The status 1 is an answer too: the key does not exist.
  ((status > 1)) || fail "a stranger is served: $*: $output"
  [[ $output =~ requires\ (TLS|a\ client\ certificate)|serves\ only\ metrics|transport\ error ]]
}

# A pod without credentials gets no key, name or change from any port, even if it knows the CA.
check_stranger() {
  local host=distribkv-0.distribkv-members.$namespace.svc port scheme command path
  kvctl keyspace create hidden --port 2479
  kube create secret generic public --from-literal "ca.crt=$(kube exec distribkv-0 -- cat /etc/distribkv/tls/ca.crt)"
  start_client stranger public 'sleep infinity'
  wait_until kube exec stranger -- wget -q -O /dev/null "http://$host:2381/metrics"
  for port in 2379 2380 2381 2479; do
    for scheme in http https; do
      for command in 'get key-1' 'put key-1 changed' 'keyspace list'; do
        # shellcheck disable=SC2086 # A command is a list of words.
        wait_until is_stranger_refused --endpoints "$scheme://$host:$port" $command
      done
    done
    for path in status.json metrics metrics/keyspaces; do
      [[ $(kube exec stranger -- wget -q -O - "http://$host:$port/$path" 2>&1) != *hidden* ]] ||
        fail "port $port names a keyspace in /$path"
    done
  done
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
  check_stranger
  enter_zone a
  roll_out 'initialClusterState=existing,zones={a}'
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

has_refused_to_found() {
  [[ $(kube logs distribkv-0 2>&1) == *'--initial-cluster-state is existing'* ]]
}

case_rollback() {
  install_release replicas=1
  wait_for_pods 1
  kvctl member add distribkv-1 --peer-urls "$(peer_url 1)"
  upgrade_release replicas=2
  wait_for_pods 2
  helm --namespace "$namespace" rollback distribkv 1
  kube delete pvc data-distribkv-0 --wait=false
  kube delete pod distribkv-0 --timeout 5m
  wait_until has_refused_to_found
}

case_open() {
  local image refusal
  image=$(image_values "$CHART_IMAGE")
  install_earlier_release replicas=3
  write_keys
  refusal=$(upgrade_release "$image" 2>&1) && fail "the upgrade needs no choice"
  [[ $refusal == *insecure=true*tls.generate=true* ]] || fail "$refusal"
  start_writer http
  roll_out "$image,insecure=true"
  kvctl cluster finalize
  roll_out 'tls.generate=true,tls.optional=true,tls.clients={shop}'
  check_writer
  start_writer https distribkv-client-shop
  roll_out insecure=false,tls.optional=false
  check_writer
  check_stranger
  check_keys
}

case_protected() {
  create_secret
  install_earlier_release tls.secretName=distribkv-tls
  write_keys
  kube exec --stdin distribkv-0 -- kvctl user add root <<<secret
  kvctl user add distribkv --no-password
  kvctl user grant-role distribkv root
  kvctl auth enable
  start_writer https distribkv-tls
  roll_out "$(image_values "$CHART_IMAGE")"
  kvctl cluster finalize
  check_writer
  check_stranger
  check_keys
}

create_secret() {
  local new=(env --chdir "$dir" openssl req -x509 -noenc -days 90 -newkey ec -pkeyopt ec_paramgen_curve:P-256)
  "${new[@]}" -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt
  "${new[@]}" -subj /CN=distribkv -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt \
    -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
    -addext "subjectAltName=DNS:*.distribkv-members.$namespace.svc,DNS:distribkv.$namespace.svc"
  kube create secret generic distribkv-tls --from-file="$dir"/{tls.crt,tls.key,ca.crt}
}

finish() {
  rm -rf "$dir"
  if [[ -n $namespace ]]; then
    kube get pods
    kube logs --selector "$members" --prefix --tail 8 --ignore-errors
  fi
}

(($#)) || set -- scale repair restore rollback open protected
for name; do
  [[ $name != -h && $name != --help ]] || { usage && exit 0; }
  declare -F "case_$name" >/dev/null || { usage >&2 && fail "unknown case: $name"; }
  [[ $name != open && $name != protected || ${CHART_EARLIER_IMAGE:-} == ?*:?* ]] ||
    { usage >&2 && fail "set CHART_EARLIER_IMAGE"; }
done
[[ -f ${CHART_KUBECONFIG:-} && ${CHART_IMAGE:-} == ?*:?* ]] ||
  { usage >&2 && fail "set CHART_KUBECONFIG and CHART_IMAGE"; }
hash git helm kubectl jq openssl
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
zoneLabel: $zone_label
END
for name; do
  heading "$name"
  namespace=distribkv-$name-$RANDOM
  kubectl create namespace "$namespace"
  kubectl label namespace "$namespace" pod-security.kubernetes.io/enforce=restricted
  enter_zone none
  "case_$name"
  kubectl delete namespace "$namespace" --timeout 5m
  namespace=''
done
heading ok

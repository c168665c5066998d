image:
  # Required. Build the image with tuning/host/package.sh.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the objects, fixed at installation. The default is RELEASE-distribkv, or RELEASE if it contains distribkv.
fullnameOverride: ""

# The number of pods: at most 3 at installation, 7 later, and 16 with placement.
# A change also needs `kvctl member`: see scale.md.
replicas: 3
# The pods take turns in these zones, such as [eu-1a, eu-1b, eu-1c]: see zones.md.
zones: []
# The label that has the zone of a host.
zoneLabel: topology.kubernetes.io/zone
# The resources of the idle pods that mark the zones. They must fit the LimitRange of the namespace.
anchorResources:
  requests: {cpu: 1m}
  limits: {cpu: 100m, memory: 64Mi}
# A pod with an empty volume founds a cluster (new) or joins one (existing).
# The default is new in `helm install` and `helm template`, and existing in `helm upgrade` and on kept volumes.
# Once a release has had the state existing, its pods only join.
initialClusterState: ""

# balanced, low-latency, throughput, dev or lease-reads. A rolling update cannot switch to or from lease-reads.
profile: balanced
# auto uses epoll if the seccomp profile denies io_uring. With io_uring, the node exits instead.
io: auto
# More flags of kvserver, such as --auto-compaction-retention=1h. The chart refuses some: see upgrade.md.
extraArgs: []
extraEnv: []

# Further etcd keyspaces by name. A change also needs a command: see keyspaces.md. Each setting is optional.
#   blue: {port: 2479, quota: 2Gi, retention: 1h}    # 0s keeps all history
#   green: {port: 2480, revisions: 10000}            # keeps a number of revisions instead
keyspaces: {}
# With TLS, the server names NAME.DOMAIN and NAME.POD.DOMAIN select a keyspace. You provide their DNS records.
keyspaceDomain: ""

# A node derives its cores and its memory budget from the limits. Give whole CPUs.
# Without a CPU limit, the cores are the CPU request, rounded up, and at least 2. --cores overrides that.
resources:
  limits: {cpu: 2, memory: 4Gi}

# Fixed at installation.
persistence:
  size: 20Gi
  # Empty selects the default class.
  storageClassName: ""

# Serves clients without credentials. Without certificates, the links are open too. See protect.md.
insecure: false
# A Secret with the key `password`. Turns access control on, and creates the user root with that password.
rootPasswordSecretName: ""

# See tls.md.
tls:
  # Whether the chart creates the certificates, unless secretName is set. By default it does so in a new release
  # without insecure, and keeps doing so. `helm template` has no default.
  generate: null
  # User names, such as [shop]. Each gets a client certificate in the Secret FULLNAME-client-USER.
  clients: []
  # Your own Secret with tls.crt, tls.key and ca.crt, for clients and peers.
  secretName: ""
  # A separate Secret with the same keys for peers.
  peerSecretName: ""
  # Clients need a certificate of ca.crt. Its common name is their user name. With false, they need a login.
  clientCertAuth: true
  # Accepts plain text beside TLS, while an open release gets its certificates. It needs insecure.
  optional: false
  certManager:
    # Lets cert-manager create the Secret secretName, for example {name: my-ca, kind: ClusterIssuer}.
    issuerRef: {}
    # These two apply to generated certificates too.
    clusterDomain: cluster.local
    extraDnsNames: []

seccomp:
  # The path of tuning/host/seccomp.json below the kubelet's seccomp directory. Empty selects RuntimeDefault.
  localhostProfile: ""

# Set the three ids to null if the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch

# A node answers after it has read its log, for which the startup probe allows 10 minutes.
startupProbe: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 120}
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}

podDisruptionBudget:
  enabled: true
# A rollout stops a member only while all others are ready. It needs rights for the whole cluster: see upgrade.md.
rolloutGuard: true
# The pause of a rollout after each pod. Keep it above the time for which DNS caches the address of a pod.
minReadySeconds: 35

antiAffinity:
  # With false, pods share a host if there are too few hosts.
  required: true
  topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Scrapes /metrics/keyspaces even if these values declare no keyspace.
  keyspaces: false
  # The credentials for that path: ca.crt, tls.crt and tls.key. With tls.clientCertAuth=false: ca.crt, and an operator's
  # username and password. The default is FULLNAME-client-metrics, from the chart or from cert-manager.
  secretName: ""
  interval: 15s
  labels: {}

# A pod that saves the whole cluster continuously: see archive.md. It shares the members' image, the certificate of
# their kvctl, podSecurityContext, nodeSelector, tolerations and priorityClassName.
archive:
  # Turns it on: s3://BUCKET/PREFIX, or /archive/NAME with claimName. Each release needs its own.
  url: ""
  # An existing PersistentVolumeClaim, which is mounted at /archive.
  claimName: ""
  # The flags of `kvctl archive run`.
  interval: 10s
  # The archive stores it. "" keeps the stored one, which is 7d in a new archive.
  retention: ""
  snapshotInterval: 1d
  snapshotNow: false
  # A Secret whose keys become variables: AWS_*, KVCTL_USER and KVCTL_PASSWORD.
  secretName: ""
  # A Secret with key.txt from age-keygen. Turns encryption on. No restore works without this key.
  encryptionSecretName: ""
  # An existing ServiceAccount with a role for the bucket, in place of keys.
  serviceAccountName: ""
  # A Secret with ca.crt, for an S3 server with a private CA.
  caSecretName: ""
  extraEnv: []
  # The limit leaves room for a restore in this pod.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  podAnnotations: {}
  podLabels: {}

# Makes a release that only fills its empty volumes, and does not serve: see restore.md. Its pods use claimName,
# secretName, encryptionSecretName, serviceAccountName, caSecretName and extraEnv of `archive`.
restore:
  # Turns it on: the URL of an archive.
  from: ""
  # The flags of `kvserver restore`; "" and 0 leave them out. A time is absolute, such as 2026-03-01T14:30:00Z.
  toTime: ""
  toRevision: 0
  timeline: ""
  attempt: 0
  nativeBackup: ""
  pin: ""
  expectClusterId: ""
  elapsed: ""
  redistribute: false
  allowPublic: false
  # The number of pods that get each native shard: 3 or 5, spread over `zones`. With 0, every pod gets all shards.
  replicas: 0
  # What the restored cluster does not get: keyspaces by name, and the native keys.
  withoutKeyspaces: []
  withoutNativeKeys: false

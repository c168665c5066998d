# Three members with etcd's flags. Clients connect to https://distribkv-N.distribkv.NAMESPACE.svc:2379.
#
#   1. Build the image with package.sh, push it to your registry, and enter its name below.
#   2. Copy seccomp.json to /var/lib/kubelet/seccomp/ on each Kubernetes node. It allows io_uring.
#      Or set seccompProfile below to {type: RuntimeDefault}: if that denies io_uring, the nodes use epoll.
#   3. kubectl apply -f rollout-guard.yaml
#      Without it, a change of this file while a pod is not ready can stop a member that the quorum needs.
#   4. Create the certificates, with your namespace in place of NAMESPACE. Add a --client for each application.
#        kvctl cert create --dir certs --node 'distribkv,*.distribkv.NAMESPACE.svc' --client root
#        kubectl create secret generic distribkv-certs --from-file certs/distribkv,certs/root.crt,certs/root.key
#      They last a year. Renew them with --renew, and replace the Secret. That needs no restart.
#   5. kubectl apply -f statefulset.yaml
#   6. When all pods are ready, set --initial-cluster-state=existing below, and apply this file again.
#
# This file creates the cluster. Another `replicas` or namespace does not change its members: see tuning/members/.
# To add TLS to a cluster that runs in plain text, follow tuning/tls/running-cluster.md.
# The Helm chart in tuning/chart creates the certificates itself, and has steps for scaling.

apiVersion: v1
kind: Service
metadata:
  name: distribkv
spec:
  clusterIP: None
  # Members need each other's addresses to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: distribkv}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distribkv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: distribkv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distribkv
spec:
  serviceName: distribkv
  replicas: 3
  # The first start needs all three members.
  podManagementPolicy: Parallel
  # DNS caches the old address of a pod for 30 s. A faster rollout leaves clients without any valid address.
  # Before Kubernetes 1.34, give readinessProbe this time as initialDelaySeconds instead.
  minReadySeconds: 35
  selector:
    matchLabels: {app.kubernetes.io/name: distribkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: distribkv}
    spec:
      automountServiceAccountToken: false
      # A service named etcd in this namespace would set ETCD_* variables, which a node reads as settings.
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: distribkv}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: Localhost, localhostProfile: seccomp.json}
      containers:
        - name: kvserver
          image: registry.example/distribkv:0.8.0
          command: [kvserver]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/distribkv/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            # The kubelet has no client certificate for its probes. Without credentials, this port shows no names.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls=https://$(POD_NAME).distribkv.$(POD_NAMESPACE).svc:2379
            - --initial-advertise-peer-urls=https://$(POD_NAME).distribkv.$(POD_NAMESPACE).svc:2380
            - "--initial-cluster=\
              distribkv-0=https://distribkv-0.distribkv.$(POD_NAMESPACE).svc:2380,\
              distribkv-1=https://distribkv-1.distribkv.$(POD_NAMESPACE).svc:2380,\
              distribkv-2=https://distribkv-2.distribkv.$(POD_NAMESPACE).svc:2380"
            - --initial-cluster-state=new
            - --initial-cluster-token=distribkv
            - --certs-dir=/etc/distribkv
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # For `kubectl exec POD -- kvctl`, which reaches its own pod without DNS.
            - {name: KVCTL_ENDPOINTS, value: "$(POD_NAME).distribkv.$(POD_NAMESPACE).svc:2379"}
            - {name: KVCTL_CONNECT_TO, value: "$(KVCTL_ENDPOINTS)=127.0.0.1:2379"}
            - {name: KVCTL_CACERT, value: /etc/distribkv/ca.crt}
            - {name: KVCTL_CERT, value: /etc/distribkv/root.crt}
            - {name: KVCTL_KEY, value: /etc/distribkv/root.key}
            # Only the volume is writable.
            - {name: TMPDIR, value: /var/lib/distribkv}
            - name: DISTRIBKV_RECOVERY_ADVICE
              value: >-
                if the other members have a quorum, set --initial-cluster-state=existing in the StatefulSet,
                delete the claim data-$(POD_NAME) and this pod, and run in another pod:
                kvctl member replace $(POD_NAME) $(POD_NAME)
                --peer-urls https://$(POD_NAME).distribkv.$(POD_NAMESPACE).svc:2380
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A node answers after it has read its log. /readyz needs a quorum, so it must not cause a restart.
          startupProbe:
            httpGet: {port: metrics, path: /livez}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {port: metrics, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {port: metrics, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          # Give whole CPUs. With a fractional quota, the kernel throttles the executors.
          # Without a CPU limit, add --cores=N above.
          resources:
            limits: {cpu: "2", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/distribkv}
            - {name: certs, mountPath: /etc/distribkv, readOnly: true}
      volumes:
        # 288 is the mode 0440.
        - name: certs
          secret: {secretName: distribkv-certs, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}

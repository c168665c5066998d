{{- /* After --reuse-values, a release of an earlier chart has no such value. */ -}}
{{- if and (ne (toString .Values.rolloutGuard) "false") (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) }}
{{- $name := include "distribkv.name" . }}
{{- $guard := print $name "." .Release.Namespace }}
{{- $version := "admissionregistration.k8s.io/v1" }}
{{- $binding := "ValidatingAdmissionPolicyBinding" }}
{{- /* Helm changes the StatefulSet before it creates the policy. */}}
{{- if and .Release.IsUpgrade (not (or (lookup $version $binding "" $guard) (lookup $version $binding "" "distribkv"))) }}
{{- $status := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).status | default dict }}
{{- if and $status.readyReplicas (lt (int $status.readyReplicas) (int $status.replicas)) }}
{{- fail "a pod is not ready, and this upgrade could stop a member that the quorum needs. First run: kubectl apply -f tuning/host/rollout-guard.yaml" }}
{{- end }}
{{- end }}
{{- $labels := include "distribkv.labels" . | fromYaml }}
{{- /* An API server that has lost its last policy with this paramKind gives a later one outdated parameters. */}}
{{- $metadata := dict "name" $guard "labels" $labels "annotations" (dict "helm.sh/resource-policy" "keep") -}}
# The policy of tuning/host/rollout-guard.yaml, for this release.
apiVersion: {{ $version }}
kind: ValidatingAdmissionPolicy
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    objectSelector:
      matchLabels:
        {{- include "distribkv.selector" . | nindent 8 }}
  matchConditions:
    - name: by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    - name: of-a-running-member
      expression: >-
        oldObject.status.phase == 'Running' && !has(params.metadata.deletionTimestamp) &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(it, it.uid == params.metadata.uid) &&
        int(oldObject.metadata.name.substring(size(params.metadata.name) + 1)) < params.spec.replicas
  variables:
    - name: ready
      expression: params.status.?readyReplicas.orValue(0)
    - name: others
      expression: >-
        variables.ready -
        (oldObject.status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True') ? 1 : 0)
  validations:
    # Without a ready pod there is no quorum to lose.
    - expression: >-
        variables.ready == 0 ||
        (variables.others >= params.spec.replicas - 1 && variables.others >= params.status.replicas - 1)
      message: the rollout waits until all other members are ready
---
apiVersion: {{ $version }}
kind: {{ $binding }}
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  policyName: {{ $guard }}
  paramRef: {name: {{ $name }}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}

# Lets a rollout stop a member only while all other members are ready. Kubernetes itself does not wait for pods with
# lower numbers if podManagementPolicy is Parallel, and a rollout ignores the disruption budget.
#
# It needs Kubernetes 1.30, and covers statefulset.yaml and the Helm chart in all namespaces. Apply it once, and keep
# it: after a deletion, a new policy may have no effect until the API servers restart.

apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: distribkv
spec:
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: distribkv}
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
    # Not availableReplicas: after a refusal, the controller may not update that number for 16 minutes.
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
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: distribkv
spec:
  policyName: distribkv
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]

"""Rollouts of the StatefulSets under the real controller. The cases report the readiness of the pods."""

import json
import time

import pytest
import yaml

from kubelet import ready_condition
from kubernetes import ControllerManager
from processes import attempt, run, wait_for
from release import CHART, HELM, NAMESPACE, earlier_chart
from test_chart import IMAGE, api, of_kind, render  # noqa: F401
from test_deployment import HOST, MANIFEST

GUARD = HOST / "rollout-guard.yaml"
# The last release whose chart has no admission policy.
UNGUARDED_RELEASE = "de8d84d6"
# The API server loads new policies once a second.
POLICY_SECONDS = 3
# For a pod that is ready since this time, minReadySeconds never pass.
FUTURE = "2200-01-01T00:00:00Z"


class StatefulSet:
    def __init__(self, server):
        self.api = server

    def kubectl(self, *arguments):
        return self.api.kubectl(f"--namespace={NAMESPACE}", *arguments)

    def helm(self, *arguments):
        flags = [f"--kubeconfig={self.api.kubeconfig}", f"--namespace={NAMESPACE}"]
        return ["env", f"HOME={self.api.directory}", HELM, *flags, *arguments]

    def upgrade(self, values):
        return self.helm("upgrade", "distribkv", CHART, "--reuse-values", f"--set={values}")

    def uids(self):
        pods = json.loads(self.kubectl("get", "pods", "--output=json"))["items"]
        return [pod["metadata"]["uid"] for pod in pods]

    def set_ready(self, index, is_ready, phase="Running", **condition):
        status = {"phase": phase, "conditions": [ready_condition(str(is_ready), **condition)]}
        patch = json.dumps({"status": status})
        self.kubectl("patch", "pod", f"distribkv-{index}", "--subresource=status", f"--patch={patch}")

    def wait_for_status(self, **counts):
        """The controller writes the status after it has tried to delete a pod."""

        def is_current(text):
            found = json.loads(text)
            wanted = {"observedGeneration": found["metadata"]["generation"], **counts}
            return all(found["status"].get(name, 0) == count for name, count in wanted.items())

        wait_for(f"the status {counts}", lambda: self.kubectl("get", "sts/distribkv", "-ojson"), is_current)

    def start(self):
        """Makes all pods ready, and returns their ids."""
        self.wait_for_status(replicas=3)
        for index in range(3):
            self.set_ready(index, True)
        self.wait_for_status(readyReplicas=3)
        time.sleep(POLICY_SECONDS)
        return self.uids()

    def replaced(self, index, before):
        """Waits for the successor of one pod, and returns the new ids. The other pods have to remain."""
        after = wait_for(f"a new pod {index}", self.uids, lambda now: len(now) == 3 and now != before)
        assert [number for number in range(3) if after[number] != before[number]] == [index]
        return after


@pytest.fixture
def pods(kvserver, api, directory):  # noqa: F811
    with ControllerManager(directory, api) as controllers:
        controllers.launch_with_accounts()
        yield StatefulSet(api)


def check_rollout(pods, begin):
    """Pod 0 is unready at the start of a rollout, and again in its middle."""
    uids = pods.start()
    pods.set_ready(0, False)
    pods.wait_for_status(readyReplicas=2)
    begin()
    pods.wait_for_status()
    assert pods.uids() == uids

    # The remedy for a pod that needs the new settings.
    pods.kubectl("delete", "pod", "distribkv-0")
    pods.wait_for_status(replicas=3, updatedReplicas=1)
    uids = pods.replaced(0, uids)
    pods.set_ready(0, True)
    uids = pods.replaced(2, uids)

    pods.set_ready(0, False)
    pods.wait_for_status(readyReplicas=1)
    pods.set_ready(2, True)
    pods.wait_for_status(readyReplicas=2)
    assert pods.uids() == uids

    # Clients may not know the new address of a pod that has just become ready.
    pods.set_ready(2, True, since=FUTURE)
    pods.set_ready(0, True)
    pods.wait_for_status(readyReplicas=3, availableReplicas=2)
    assert pods.uids() == uids
    pods.set_ready(2, True)
    pods.replaced(1, uids)


def test_rollouts_of_the_chart(pods):
    """A restore installs the release again."""
    for _ in range(2):
        run(*pods.helm("install", "distribkv", CHART, IMAGE))
        check_rollout(pods, lambda: run(*pods.upgrade("image.tag=next")))
        run(*pods.helm("uninstall", "distribkv"))
        wait_for("the end of all pods", pods.uids, lambda uids: not uids)
        time.sleep(POLICY_SECONDS)


def test_rollouts_of_the_manifest(pods):
    pods.kubectl("apply", f"--filename={GUARD}")
    pods.kubectl("apply", f"--filename={MANIFEST}")
    check_rollout(pods, lambda: pods.kubectl("rollout", "restart", "statefulset", "distribkv"))


def test_rollouts_that_need_no_wait(pods):
    run(*pods.helm("install", "distribkv", CHART, IMAGE))
    uids = pods.start()
    # The rollback of values with which no pod becomes ready.
    run(*pods.upgrade("image.tag=broken"))
    uids = pods.replaced(2, uids)
    pods.set_ready(2, False)
    run(*pods.helm("rollback", "distribkv"))
    uids = pods.replaced(2, uids)

    # The controller replaces an evicted pod, although another one is not ready.
    pods.set_ready(1, False, phase="Failed")
    uids = pods.replaced(1, uids)

    # There is no quorum to lose.
    for index in range(3):
        pods.set_ready(index, False)
    run(*pods.upgrade("image.tag=next"))
    pods.replaced(2, uids)

    for index in [1, 2]:
        pods.set_ready(index, True)
    run(*pods.upgrade("replicas=2"))
    wait_for("the end of pod 2", pods.uids, lambda uids: len(uids) == 2)


@pytest.mark.parametrize("is_ready", [True, False])
def test_upgrade_of_a_chart_without_the_policy(pods, directory, is_ready):
    run(*pods.helm("install", "distribkv", earlier_chart(UNGUARDED_RELEASE, directory), IMAGE))
    uids = pods.start()
    upgrade = pods.upgrade("image.tag=next,insecure=true")
    if is_ready:
        run(*upgrade)
        pods.replaced(2, uids)
        pods.kubectl("get", "validatingadmissionpolicybinding", f"distribkv.{NAMESPACE}")
    else:
        pods.set_ready(0, False)
        pods.wait_for_status(readyReplicas=2)
        assert GUARD.name in attempt(*upgrade).stderr
        pods.kubectl("apply", f"--filename={GUARD}")
        check_rollout(pods, lambda: run(*upgrade))


def test_a_removed_limit_stays_removed(pods):
    values = "resources.limits.cpu=null,resources.requests.cpu=1"
    run(*pods.helm("install", "distribkv", CHART, IMAGE, f"--set={values}"))
    run(*pods.upgrade("image.tag=next"))
    limits = pods.kubectl("get", "sts/distribkv", "-ojsonpath={..containers[0].resources.limits}")
    assert json.loads(limits) == {"memory": "4Gi"}


def test_both_policies_have_the_same_rules():
    policies = [render("replicas=3"), yaml.safe_load_all(GUARD.read_text())]
    of_chart, of_file = (of_kind("ValidatingAdmissionPolicy", it)[0]["spec"] for it in policies)
    assert of_chart | {"matchConstraints": None} == of_file | {"matchConstraints": None}
    assert not of_kind("ValidatingAdmissionPolicy", render("rolloutGuard=false"))

"""The zones of the Helm chart under the real scheduler. The nodes have no kubelet, so no container runs."""

import json

import pytest

from kubernetes import ControllerManager
from processes import Process, attempt, run, wait_for
from release import CHART
from support import CONDA_BIN
from test_chart import GENERATE, IMAGE, RESTORE, TEMPLATE, ZONES, api, of_kind, pod_of, render  # noqa: F401
from test_rollouts import StatefulSet

PODS_MAX = 16
LARGEST = f"{ZONES},replicas={PODS_MAX},initialClusterState=existing"
EXPECTED = {f"distribkv-{index}": "abc"[index % 3] for index in range(PODS_MAX)}
# Without the controller of nodes, no pod is evicted from a node that lacks a kubelet.
CONTROLLERS = "statefulset,deployment,replicaset,persistentvolume-binder"


def node(zone, number):
    labels = {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": f"{zone}{number}"}
    status = {"capacity": {"cpu": "8", "memory": "16Gi", "pods": "100"}}
    return {"kind": "Node", "metadata": {"name": f"{zone}{number}", "labels": labels}, "status": status}


def volume(number):
    """Any node can mount it, so only the affinity keeps a pod in its zone."""
    spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"]}
    spec["csi"] = {"driver": "example", "volumeHandle": str(number)}
    return {"kind": "PersistentVolume", "metadata": {"name": f"volume-{number}"}, "spec": spec}


@pytest.fixture
def pods(kvserver, api, directory):  # noqa: F811
    for zone in "abcd":
        for number in range(6):
            api.call("POST", "/api/v1/nodes", node(zone, number))
    api.kubectl("taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
    for number in range(PODS_MAX):
        api.call("POST", "/api/v1/persistentvolumes", volume(number))
    with ControllerManager(directory, api) as controllers, Process("scheduler", directory) as scheduler:
        controllers.command.append(f"--controllers={CONTROLLERS}")
        controllers.launch_with_accounts()
        scheduler.command = [str(CONDA_BIN / "kube-scheduler"), f"--kubeconfig={api.kubeconfig}"]
        scheduler.command += ["--secure-port=0", "--leader-elect=false"]
        scheduler.launch()
        yield StatefulSet(api)


def wait_for_zones(pods, expected):
    """A pod that the scheduler has found no node for has an empty zone."""

    def zones():
        found = json.loads(pods.kubectl("get", "pods", "-lapp.kubernetes.io/name=distribkv", "-ojson"))
        tried = [pod for pod in found["items"] if pod["status"].get("conditions")]
        return {pod["metadata"]["name"]: pod["spec"].get("nodeName", "")[:1] for pod in tried}

    wait_for("the zones of the pods", zones, lambda found: found == expected)


def test_each_pod_runs_only_in_its_zone(pods):
    run(*pods.helm("install", "distribkv", CHART, IMAGE, GENERATE, f"--set={LARGEST}"))
    wait_for_zones(pods, EXPECTED)

    pods.kubectl("cordon", "--selector=topology.kubernetes.io/zone=b")
    pods.kubectl("delete", "pod", "--force", "distribkv-1")
    # This member loses its anchor too.
    pods.kubectl("delete", "pod", "--force", "--selector=apps.kubernetes.io/pod-index=4")
    wait_for_zones(pods, EXPECTED | {"distribkv-1": "", "distribkv-4": ""})
    pods.kubectl("uncordon", "--selector=topology.kubernetes.io/zone=b")
    wait_for_zones(pods, EXPECTED)

    # The old anchors remain, because no kubelet ends them. No node has the zone x.
    run(*pods.upgrade("zones={d,x,a}"))
    pods.wait_for_status()
    pods.kubectl("delete", "pod", "--force", *EXPECTED)
    wait_for_zones(pods, {name: {"a": "d", "b": "", "c": "a"}[zone] for name, zone in EXPECTED.items()})


def test_each_member_gets_the_zone_of_its_pod(directory):
    (directory / "kvserver").symlink_to("/bin/echo")
    command = pod_of(render(LARGEST))["spec"]["containers"][0]["command"]
    for name, zone in EXPECTED.items():
        flags = run("env", f"PATH={directory}:/bin", f"POD_NAME={name}", *command, "--a=b  c")
        assert flags == f"--zone={zone} --a=b  c\n"


def test_a_restore_lists_the_zones_in_the_order_of_the_members():
    objects = render(f"{LARGEST},{RESTORE},restore.replicas=3")
    command = pod_of(objects)["spec"]["containers"][0]["command"]
    assert {"--replicas=3", "--zones=" + ",".join(EXPECTED.values())} <= set(command)
    members = of_kind("ConfigMap", objects)[0]["data"]["INITIAL_CLUSTER"].split(",")
    assert [member.partition("=")[0] for member in members] == list(EXPECTED)
    for values in [ZONES, "restore.replicas=3"]:
        assert "--zones" not in run(*TEMPLATE, f"--set={RESTORE},{values}")


def test_scaling_changes_no_pod():
    small, large = render(f"{ZONES},zoneLabel=null"), render(LARGEST)
    assert pod_of(small) == pod_of(large)
    assert all(anchor in large for anchor in of_kind("Deployment", small))


def test_zones_need_a_recent_kubernetes():
    assert "1.31" in attempt(*TEMPLATE, f"--set={ZONES}", "--kube-version=1.30.9").stderr
    run(*TEMPLATE, f"--set={ZONES}", "--kube-version=1.31.0-eks")

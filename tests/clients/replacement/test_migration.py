"""A running Kubernetes moves from etcd to the store under test by snapshot, and back."""

import json
import tempfile
from pathlib import Path

import pytest

from kubernetes import ApiServer, ControllerManager
from processes import attempt, free_port, run, succeeded, wait_for
from support import ETCD

LEASE = ["lease", "kube-controller-manager", "--namespace=kube-system"]


def move(cluster, api, store, api_server):
    """No write may follow the snapshot: it would be lost, and its revision would be used twice."""
    urls = cluster.client_urls
    if api_server == "stopped":
        api.stop()
    else:
        urls = [f"http://127.0.0.1:{free_port()}" for _ in cluster.nodes]
        for node, url in zip(cluster.nodes, urls, strict=True):
            node.stop()
            node.settings["listen-client-urls"] = url
        cluster.start()
    generation = Path(tempfile.mkdtemp(dir=cluster.directory))
    run("etcdctl", "--endpoints", urls[0], "snapshot", "save", generation / "snapshot.db")
    for node in cluster.nodes:
        node.stop()
        node.store = store
        node.settings |= {"data-dir": generation / node.name, "listen-client-urls": node.client_url}
        node.restore(generation / "snapshot.db")
    cluster.start()
    if api_server == "stopped":
        api.launch()
    api.wait_until_ready()


def scale(api, replicas):
    """Needs two controllers: one changes the ReplicaSet, the other creates the pods."""
    api.kubectl("scale", "deployment/web", f"--replicas={replicas}")
    wait_for(f"{replicas} pods", lambda: len(api.read("pods")["items"]), lambda it: it == replicas)


def stored(cluster, prefix):
    """Returns the pairs with their revisions, versions and leases, by key."""
    answer = json.loads(cluster.etcdctl("get", prefix, "--prefix", "--write-out=json"))
    return {pair["key"]: pair for pair in answer.get("kvs", [])}


def check_move(cluster, api, store, api_server):
    pods = stored(cluster, "/registry/pods/")
    events = wait_for("events", lambda: stored(cluster, "/registry/events/default/"))
    move(cluster, api, store, api_server)
    assert stored(cluster, "/registry/pods/") == pods
    assert stored(cluster, "/registry/events/default/").keys() >= events.keys()
    assert "granted with TTL" in cluster.etcdctl("lease", "timetolive", f"{events.popitem()[1]['lease']:x}")
    scale(api, len(pods) + 2)
    renewed = api.read(*LEASE)["spec"]["renewTime"]
    wait_for("a renewal", lambda: api.read(*LEASE)["spec"], lambda lease: lease["renewTime"] > renewed)


@pytest.mark.parametrize("api_server", ["stopped", "running"])
def test_migration(store, cluster, directory, api_server):
    for node in cluster.nodes:
        node.store = ETCD
    with ApiServer(directory, cluster.client_urls) as api, ControllerManager(directory, api) as controllers:
        cluster.start()
        api.start()
        controllers.launch()
        account = api.kubectl_command("get", "serviceaccount/default")
        wait_for("the default service account", lambda: attempt(*account), succeeded)
        api.kubectl("create", "deployment", "web", "--image=web")
        scale(api, 2)
        lease = api.read(*LEASE)["spec"]

        for target in [store, ETCD]:
            check_move(cluster, api, target, api_server)
            assert controllers.is_running()
            current = api.read(*LEASE)["spec"]
            assert current == {**lease, "renewTime": current["renewTime"]}

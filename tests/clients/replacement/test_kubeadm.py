"""kubeadm: the store as external etcd, and as the program of the static pod."""

import json
import os
import re
from contextlib import closing

import pytest
import yaml

from fleet import Fleet, set_initial_cluster
from processes import Process, attempt, get, run
from support import CONDA_BIN

KUBEADM = CONDA_BIN / "kubeadm"
# kubeadm refuses a loopback address. This one exists only in the network namespace of the run.
ADDRESS = "192.0.2.1"


@pytest.fixture(scope="module", autouse=True)
def address():
    run("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")


def write_config(directory, etcd):
    """No container runtime listens on the socket, and kubeadm looks for no other."""
    node = {"name": "node1", "criSocket": f"unix://{directory}/runtime.sock"}
    init = {"nodeRegistration": node, "localAPIEndpoint": {"advertiseAddress": ADDRESS}}
    version = run(KUBEADM, "version", "--output=short").strip()
    cluster = {"kubernetesVersion": version, "certificatesDir": str(directory / "pki"), "etcd": etcd}
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    kinds = {"InitConfiguration": init, "ClusterConfiguration": cluster}
    documents = [{**api, "kind": kind, **settings} for kind, settings in kinds.items()]
    config = directory / "kubeadm.yaml"
    config.write_text(yaml.safe_dump_all(documents))
    return config


@pytest.fixture
def pki(directory):
    """The certificates that kubeadm creates for etcd and its client."""
    config = write_config(directory, {"local": {"dataDir": str(directory / "data")}})
    for name in ["etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client"]:
        run(KUBEADM, "init", "phase", "certs", name, "--config", config)
    return directory / "pki"


def test_kubeadm_preflight(store, directory, pki):
    flags = []
    for prefix, name in [("--", "server"), ("--peer-", "peer")]:
        flags += [f"{prefix}cert-file={pki}/etcd/{name}.crt", f"{prefix}key-file={pki}/etcd/{name}.key"]
        flags += [f"{prefix}trusted-ca-file={pki}/etcd/ca.crt", f"{prefix}client-cert-auth=true"]
    with closing(Fleet(store, directory)) as cluster:
        for node in cluster.three():
            node.serve_clients("https")
            node.serve_peers("https")
        set_initial_cluster(cluster.nodes)
        client = f"{pki}/apiserver-etcd-client"
        files = {"caFile": f"{pki}/etcd/ca.crt", "certFile": f"{client}.crt", "keyFile": f"{client}.key"}
        config = write_config(directory, {"external": {"endpoints": cluster.client_urls, **files}})
        # A dry run makes all checks, but pulls no images.
        preflight = ["env", f"KUBEADM_INIT_DRYRUN_DIR={directory}", KUBEADM, "init", "phase", "preflight"]
        preflight += ["--config", config, "--dry-run"]

        # Before the start, the check of etcd must fail. The other failures concern this host.
        refused = attempt(*preflight).stderr
        errors = set(re.findall(r"\[ERROR (\S+)\]", refused))
        assert "ExternalEtcdVersion" in errors, refused
        of_host = [name for name in errors if not name.startswith("ExternalEtcd")]

        cluster.start(*flags)
        run(*preflight, f"--ignore-preflight-errors={','.join(of_host)}")


def test_kubeadm_manifest(store, directory, pki):
    run(KUBEADM, "init", "phase", "etcd", "local", "--rootfs", directory, "--config", "/kubeadm.yaml")
    manifest = yaml.safe_load((directory / "etc/kubernetes/manifests/etcd.yaml").read_text())
    (container,) = manifest["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    # The kubelet creates the directory of a volume.
    (directory / "data").mkdir()

    with Process("node", directory) as node:
        node.command = container["command"]
        node.environment = {"PATH": f"{store.program.parent}:{os.defpath}"}
        node.port = ports[container["startupProbe"]["httpGet"]["port"]]
        node.start()
        for name in ["startupProbe", "livenessProbe", "readinessProbe"]:
            probe = container[name]["httpGet"]
            assert get(ports[probe["port"]], probe["path"], probe["host"]) is not None, name

        client = f"{pki}/apiserver-etcd-client"
        etcdctl = ["etcdctl", f"--cacert={pki}/etcd/ca.crt", f"--cert={client}.crt", f"--key={client}.key"]
        run(*etcdctl, "--endpoints=https://127.0.0.1:2379", "put", "key", "value")
        etcdctl.append(f"--endpoints=https://{ADDRESS}:2379")
        assert run(*etcdctl, "get", "key").split() == ["key", "value"]
        (member,) = json.loads(run(*etcdctl, "member", "list", "--write-out=json"))["members"]
        assert member["name"] == "node1"
        assert member["peerURLs"] == [f"https://{ADDRESS}:2380"]
        assert member["clientURLs"] == [f"https://{ADDRESS}:2379"]

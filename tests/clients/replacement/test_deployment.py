"""The files in tuning/host, checked without a running systemd, a container engine or a kubelet."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import yaml

from kubernetes import ApiServer
from support import Server, attempt, get, run, with_mounts

HOST = Path(__file__).parents[3] / "tuning" / "host"
MANIFEST = HOST / "statefulset.yaml"


def manifest(kind):
    return next(document for document in yaml.safe_load_all(MANIFEST.read_text()) if document["kind"] == kind)


def test_systemd_unit(store, directory):
    programs = directory / "programs"
    programs.mkdir()
    (programs / "kvserver").symlink_to(store.program)
    unit = shutil.copy(HOST / "distribkv@.service", directory / "distribkv@1.service")
    done = attempt(*with_mounts({"/usr/local/bin": programs}, "systemd-analyze", "verify", str(unit)))
    # An unknown setting or value is only a warning.
    assert done.returncode == 0 and "distribkv" not in done.stderr, done.stderr


def test_statefulset_dry_run(cluster, directory):
    """The API server accepts the objects, and the pod meets the strictest Pod Security Standard."""
    cluster.start()
    with ApiServer(directory, cluster.client_urls) as api:
        api.start()
        api.kubectl("create", "namespace", "store")
        api.kubectl("label", "namespace", "store", "pod-security.kubernetes.io/warn=restricted")
        checks = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
        output = api.kubectl("apply", "--namespace=store", "--filename", str(MANIFEST), *checks)
        assert "statefulset.apps/distribkv created (server dry run)" in output


def test_statefulset_command(store, directory):
    """The three command lines form a cluster. A loopback address for each pod replaces 0.0.0.0."""
    spec = manifest("StatefulSet")["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    pods = {f"distribkv-{index}": f"127.0.1.{index + 1}" for index in range(spec["replicas"])}
    hosts = directory / "hosts"
    hosts.write_text("".join(f"{ip} {pod}.{spec['serviceName']}.store.svc\n" for pod, ip in pods.items()))

    with ExitStack() as stack:
        nodes = [stack.enter_context(Server(pod, directory)) for pod in pods]
        for node, (pod, ip) in zip(nodes, pods.items(), strict=True):
            flags = " ".join(container["args"]).replace("0.0.0.0", ip)
            flags = flags.replace("$(POD_NAME)", pod).replace("$(POD_NAMESPACE)", "store")
            (directory / pod / "distribkv").mkdir(parents=True)
            mounts = {"/etc/hosts": hosts, "/var/lib": directory / pod}
            node.command = with_mounts(mounts, str(store.program), *flags.split(), *store.small_flags)
            node.host, node.port = ip, ports["metrics"]
            node.launch()
        for node in nodes:
            node.wait_until_ready()
            for name in ["startupProbe", "livenessProbe", "readinessProbe"]:
                probe = container[name]["httpGet"]
                assert get(ports[probe["port"]], probe["path"], node.host) is not None, name
        etcdctl = ["etcdctl", f"--endpoints={nodes[0].host}:{ports['client']}", "--write-out=json"]
        run(*etcdctl, "put", "key", "value")
        members = json.loads(run(*etcdctl, "member", "list"))["members"]
        assert sorted(member["name"] for member in members) == list(pods)

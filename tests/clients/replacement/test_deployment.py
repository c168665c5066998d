"""The files in tuning/host, checked without a running systemd, a container engine or a kubelet."""

import json
import re
import shlex
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from certificates import Certificate
from kubernetes import ApiServer
from processes import Process, attempt, get, run, start_all, wait_for, with_mounts
from s3 import new_key
from support import single

HOST = Path(__file__).parents[3] / "tuning" / "host"
MANIFEST = HOST / "statefulset.yaml"


def manifest(kind):
    return next(document for document in yaml.safe_load_all(MANIFEST.read_text()) if document["kind"] == kind)


def unit_command(keys, settings, mounts):
    """A shell reads the settings and expands the command line, as systemd would."""
    script = f"{keys['Environment']}\n{settings}\nexec {keys['ExecStart']}"
    return with_mounts(mounts, "sh", "-a", "-c", script)


def test_systemd_unit(store, directory):
    programs = directory / "programs"
    programs.mkdir()
    (programs / "kvserver").symlink_to(store.program)
    unit = shutil.copy(HOST / "distribkv@.service", directory / "distribkv@1.service")
    done = attempt(*with_mounts({"/usr/local/bin": programs}, "systemd-analyze", "verify", str(unit)))
    # An unknown setting or value is only a warning.
    assert done.returncode == 0 and "distribkv" not in done.stderr, done.stderr


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_archive_unit(kvserver, directory, is_encrypted):
    """The archiver starts before the cluster."""
    unit = HOST / "distribkv-archive.service"
    kvctl = kvserver.program.resolve().with_name("kvctl")
    mounts = {"/usr/local/bin": kvctl.parent, "/var/lib": directory}
    done = attempt(*with_mounts(mounts, "systemd-analyze", "verify", str(unit)))
    assert done.returncode == 0 and "distribkv" not in done.stderr, done.stderr

    keys = dict(re.findall(r"^(\w+)=(.*)$", unit.read_text(), re.MULTILINE))
    settings = (HOST / Path(keys["EnvironmentFile"]).name).read_text()
    verify = [kvctl, "archive", "verify", directory / keys["StateDirectory"]]
    key = new_key(directory / "encryption-key.txt")
    if is_encrypted:
        settings = settings.replace("#DISTRIBKV_", "DISTRIBKV_").replace("/etc/distribkv", str(directory))
    with single("node", kvserver, directory) as node, Process("archiver", directory, "/metrics") as archiver:
        settings = settings.replace("0.0.0.0:2382", archiver.address)
        archiver.command = unit_command(keys, f"{settings}\nKVCTL_ENDPOINTS={node.client_url}", mounts)
        archiver.launch()
        archiver.wait_for_log("waiting")
        node.start()
        wait_for("the metrics", archiver.is_ready)
        wait_for("a snapshot", lambda: get(archiver.port, "/metrics"), lambda it: "snapshots_total 1" in it)
        names = re.compile(r"distribkv_archive_\w+")
        served = set(names.findall(get(archiver.port, "/metrics")))
        assert served == set(names.findall((HOST.parent / "metrics.md").read_text()))
    if is_encrypted:
        assert "encrypted" in attempt(*verify).stderr
        verify.append(f"--encryption-key-file={key}")
    assert run(*verify).startswith("ok ")


def test_mirror_unit(kvserver, directory):
    """The unit waits for the node, follows another keyspace, and ends with 0 at the promotion."""
    unit = Path(shutil.copy(HOST / "distribkv-mirror@.service", directory / "distribkv-mirror@copy.service"))
    kvctl = kvserver.program.resolve().with_name("kvctl")
    mounts = {"/usr/local/bin": kvctl.parent}
    done = attempt(*with_mounts(mounts, "systemd-analyze", "verify", str(unit)))
    assert done.returncode == 0 and "distribkv" not in done.stderr, done.stderr

    keys = dict(re.findall(r"^(\w+)=(.*)$", unit.read_text().replace("%i", "copy"), re.MULTILINE))
    with single("node", kvserver, directory) as node:
        node.start()
        url = node.client_url
        run(kvctl, "--endpoints", url, "keyspace", "create", "copy")
        settings = f"{(HOST / 'mirror.env').read_text()}\nMIRROR_SOURCE={url}\nKVCTL_ENDPOINTS={url}"
        command = unit_command(keys, settings, mounts)
        mirror = [kvctl, "--endpoints", url, "--keyspace", "copy", "mirror"]
        with Process("mirror", directory) as runner:
            runner.command = command
            node.stop()
            runner.launch()
            runner.wait_for_log("waiting")
            node.start()
            wait_for("the load", lambda: run(*mirror, "status"), lambda it: "to switch" in it)
            run(*mirror, "fence", url, "--yes")
            run(*mirror, "promote", url)
            assert runner.process.wait(timeout=60) == 0
        # A keyspace that is in use stops the unit.
        run(kvctl, "--endpoints", url, "keyspace", "delete", "copy", "--yes")
        run(kvctl, "--endpoints", url, "keyspace", "create", "copy")
        run(kvctl, "--endpoints", url, "--keyspace", "copy", "put", "key", "value")
        assert attempt(*command).returncode == int(keys["RestartPreventExitStatus"])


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


def test_statefulset_command(kvserver, directory):
    """The three command lines form a cluster. A loopback address for each pod replaces 0.0.0.0."""
    spec = manifest("StatefulSet")["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    pods = {f"distribkv-{index}": f"127.0.1.{index + 1}" for index in range(spec["replicas"])}
    hosts = directory / "hosts"
    hosts.write_text("".join(f"{ip} {pod}.{spec['serviceName']}.store.svc\n" for pod, ip in pods.items()))

    (create,) = re.findall(r"^# +kvctl (cert create .*)", MANIFEST.read_text(), re.MULTILINE)
    kvctl = kvserver.program.resolve().with_name("kvctl")
    run("env", f"--chdir={directory}", kvctl, *shlex.split(create.replace("NAMESPACE", "store")))
    certs = directory / "certs"

    with ExitStack() as stack:
        nodes = [stack.enter_context(Process(pod, directory)) for pod in pods]
        for node, (pod, ip) in zip(nodes, pods.items(), strict=True):
            flags = " ".join(container["args"]).replace("0.0.0.0", ip)
            flags = flags.replace("/etc/distribkv", str(certs / "distribkv"))
            flags = flags.replace("$(POD_NAME)", pod).replace("$(POD_NAMESPACE)", "store")
            (directory / pod / "distribkv").mkdir(parents=True)
            mounts = {"/etc/hosts": hosts, "/var/lib": directory / pod}
            node.command = with_mounts(mounts, str(kvserver.program), *flags.split(), *kvserver.small_flags)
            node.host, node.port = ip, ports["metrics"]
        start_all(nodes)
        for node in nodes:
            for name in ["startupProbe", "livenessProbe", "readinessProbe"]:
                probe = container[name]["httpGet"]
                assert get(ports[probe["port"]], probe["path"], node.host) is not None, name
        endpoint = f"distribkv-0.{spec['serviceName']}.store.svc:{ports['client']}"
        etcdctl = with_mounts({"/etc/hosts": hosts}, "etcdctl", f"--endpoints={endpoint}", "--write-out=json")
        assert attempt(*etcdctl, "put", "key", "value").returncode != 0
        etcdctl += Certificate(certs / "root.crt", certs / "root.key", certs / "ca.crt").etcdctl_flags()
        run(*etcdctl, "put", "key", "value")
        members = json.loads(run(*etcdctl, "member", "list"))["members"]
        assert sorted(member["name"] for member in members) == list(pods)

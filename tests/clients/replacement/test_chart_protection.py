"""The Helm chart keeps strangers out, keeps its certificates, and founds only one cluster."""

import json
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
import yaml

from certificates import Authority, Certificate
from containers import Pod
from kubernetes import ApiServer
from processes import REQUEST_SECONDS, attempt, run, wait_for
from release import CHART, NAMESPACE, Release, earlier_chart
from test_chart import (  # noqa: F401
    ARCHIVE,
    IMAGE,
    TEMPLATE,
    TLS,
    api,
    assert_one_cluster,
    create_claim,
    of_kind,
    release,
    render,
    wait_for_line,
    wait_for_snapshots,
    write_key,
)
from test_rollouts import StatefulSet

# The last release whose chart is open by default.
OPEN_RELEASE = "0f4ddfb2"
PATHS = ["/", "/status.json", "/metrics", "/metrics/keyspaces", "/readyz?verbose", "/health", "/version"]
CURL = ["curl", "--silent", "--noproxy", "*", "--max-time", "20"]
MONITOR = "serviceMonitor.enabled=true,serviceMonitor.keyspaces=true"
SERIES = 'distribkv_keyspace_live_keys{keyspace="hidden"}'


@pytest.fixture
def objects(api: ApiServer) -> StatefulSet:  # noqa: F811
    """A release without controllers, and thus without pods."""
    return StatefulSet(api)


def secrets(objects: StatefulSet) -> dict[str, Any]:
    found = json.loads(objects.kubectl("get", "secrets", "-lapp.kubernetes.io/name=distribkv", "-ojson"))
    return {it["metadata"]["name"].removeprefix("distribkv-"): it["data"] for it in found["items"]}


def changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {name for name in before | after if before.get(name) != after.get(name)}


def container(objects: StatefulSet) -> Any:
    members = json.loads(objects.kubectl("get", "sts/distribkv", "-ojson"))
    return members["spec"]["template"]["spec"]["containers"][0]


def create_volume(objects: StatefulSet, index: int) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": f"data-distribkv-{index}"}, "spec": spec}
    objects.api.call("POST", f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims", claim)


def scrape(members: Release, endpoint: Any, *flags: str | Path) -> str:
    """Requests an endpoint of the ServiceMonitor as Prometheus does, from the address of a pod."""
    name = endpoint["tlsConfig"]["serverName"]
    resolve = ["--resolve", f"{name}:2381:{members.pod(0).ip}"]
    return run(*CURL, *flags, *resolve, f"{endpoint['scheme']}://{name}:2381{endpoint['path']}")


def opens_link(pod: Pod, certificate: Certificate) -> bool:
    # With TLS 1.2, the handshake includes the server's verdict.
    context = certificate.context(ssl.TLSVersion.TLSv1_2)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["distribkv-peer"])
    with socket.create_connection((pod.ip, 2380), REQUEST_SECONDS) as connection:
        try:
            context.wrap_socket(connection).close()
        except (ssl.SSLError, ConnectionResetError):
            return False
    return True


def test_a_stranger_gets_nothing(release: Release, directory: Path, ca: Authority) -> None:  # noqa: F811
    create_claim(release, directory)
    release.install(f"replicas=1,{ARCHIVE}")
    pod = release.pod(0)
    pod.execute("kvctl", "keyspace", "create", "hidden", "--port=2479")
    pod.execute("kvctl", "user", "add", "hidden", "--no-password")
    for keyspace in ["native", "etcd", "hidden"]:
        pod.execute("kvctl", f"--keyspace={keyspace}", "put", "key", "hidden")
    wait_for_snapshots(release.archiver(), 2)

    forged, own = ca.issue("root"), release.certificate("distribkv-client-root")
    put = ["--data", json.dumps({"key": "a2V5", "value": "eA=="})]
    ports = [(pod.ip, port) for port in [2379, 2380, 2381, 2479]] + [(release.archiver().ip, 2382)]
    for ip, port in ports:
        for scheme, flags in [
            ("http", []),
            ("https", []),
            ("https", ["--cert", forged.cert, "--key", forged.key]),
        ]:
            curl, url = [*CURL, "--insecure", *flags], f"{scheme}://{ip}:{port}"
            assert "hidden" not in attempt(*curl, *(url + path for path in PATHS)).stdout, url
            attempt(*curl, *put, f"{url}/v3/kv/put")
            kvctl = [release.kubelet.programs / "kvctl", "--timeout=1s", f"--cacert={own.ca}", *flags]
            address = f"{pod.host}:{port}"
            kvctl += [f"--endpoints={scheme}://{address}", f"--connect-to={address}={ip}:{port}"]
            for command in ["get key", "put key x", "keyspace list", "user list"]:
                done = attempt(*kvctl, *command.split())
                assert done.returncode != 0 and "hidden" not in done.stdout + done.stderr, (url, command)
    for keyspace in ["native", "etcd", "hidden"]:
        assert pod.execute("kvctl", f"--keyspace={keyspace}", "get", "key") == "hidden"

    names = ["peer", "server", "client-root", "client-metrics"]
    assert [name for name in names if opens_link(pod, release.certificate(f"distribkv-{name}"))] == ["peer"]


def test_applications_and_prometheus(release: Release) -> None:  # noqa: F811
    release.install("replicas=1")
    pod = release.pod(0)
    write_key(release)
    pod.execute("kvctl", "keyspace", "create", "hidden")
    release.follow("Connect an application")
    flags = release.certificate("distribkv-client-shop").etcdctl_flags()
    etcdctl = release.beside("etcdctl", f"--endpoints=https://{pod.host}:2379", *flags)
    assert run(*etcdctl, "get", "key") == "key\nvalue\n"

    endpoint = of_kind("ServiceMonitor", render(MONITOR))[0]["spec"]["endpoints"][1]
    files = release.certificate(endpoint["tlsConfig"]["keySecret"]["name"])
    flags = ["--cacert", files.ca, "--cert", files.cert, "--key", files.key]
    assert SERIES in scrape(release, endpoint, *flags)
    pod.execute("sh", "-c", "echo secret | kvctl user add root && kvctl auth enable")
    assert "hidden" not in scrape(release, endpoint, *flags)
    release.follow("Metrics")
    assert SERIES in scrape(release, endpoint, *flags)

    release.follow("Renew certificates")
    renewed = release.certificate("distribkv-server").cert.read_text()
    wait_for("the new file", lambda: pod.execute("cat", "/etc/distribkv/tls/tls.crt") == renewed)
    wait_for_line(pod, "reloaded the TLS files")
    assert_one_cluster(release, 1)
    assert release.pod(0) is pod and not pod.exit_codes


def test_passwords_instead_of_certificates(release: Release) -> None:  # noqa: F811
    values = "replicas=1,tls.clientCertAuth=false,rootPasswordSecretName=root"
    release.run(f"kubectl -n {NAMESPACE} create secret generic root --from-literal=password=secret")
    release.install(values)
    pod = release.pod(0)
    with pytest.raises(AssertionError, match="user"):
        write_key(release)
    pod.execute("kvctl", "--user=root:secret", "keyspace", "create", "hidden")

    (monitor,) = of_kind("ServiceMonitor", render(f"{values},{MONITOR},serviceMonitor.secretName=login"))
    endpoint = monitor["spec"]["endpoints"][1]
    assert endpoint["basicAuth"]["password"] == {"name": "login", "key": "password"}
    flags = ["--cacert", release.certificate("distribkv-server").ca]
    assert "hidden" not in scrape(release, endpoint, *flags)
    assert SERIES in scrape(release, endpoint, *flags, "--user", "root:secret")


def test_the_steps_that_protect_a_release(release: Release) -> None:  # noqa: F811
    release.install("insecure=true")
    write_key(release)
    release.follow("Protect an open release")
    assert_one_cluster(release, 3)
    for index in range(3):
        assert attempt("etcdctl", f"--endpoints={release.pod(index).ip}:2379", "get", "key").returncode != 0


def test_certificates_are_kept(objects: StatefulSet) -> None:
    install = objects.helm("install", "distribkv", CHART, IMAGE)
    run(*install)
    first, spec = secrets(objects), container(objects)
    assert set(first) == {"ca", "peer-ca", "server", "peer", "client-root", "client-metrics"}
    run(*objects.upgrade("replicas=16"))
    run(*objects.helm("upgrade", "distribkv", CHART, IMAGE))
    run(*objects.helm("rollback", "distribkv", "1"))
    run(*objects.helm("uninstall", "distribkv"))
    run(*install, "--set=initialClusterState=existing")
    assert (secrets(objects), container(objects)) == (first, spec)

    run(*objects.upgrade("keyspaceDomain=ks.example,tls.clients={shop}"))
    second = secrets(objects)
    assert changed(first, second) == {"server", "client-shop"}
    objects.kubectl("delete", "secret", "distribkv-ca")
    run(*objects.upgrade("replicas=3"))
    assert changed(second, secrets(objects)) == set(second) - {"peer", "peer-ca"}


def test_a_second_template_replaces_no_certificate(objects: StatefulSet, directory: Path) -> None:
    path = directory / "objects.yaml"
    apply = objects.api.kubectl_command("apply", f"--filename={path}")
    path.write_text(run(*TEMPLATE))
    run(*apply)
    first = secrets(objects)
    path.write_text(yaml.safe_dump_all(render("initialClusterState=existing")))
    assert "immutable" in attempt(*apply).stderr
    assert secrets(objects) == first


@pytest.mark.parametrize("reuse", ["--reuse-values", "--reset-then-reuse-values"])
def test_an_open_release_must_choose(objects: StatefulSet, directory: Path, reuse: str) -> None:
    run(*objects.helm("install", "distribkv", earlier_chart(OPEN_RELEASE, directory), IMAGE))
    before = container(objects)
    upgrade = objects.helm("upgrade", "distribkv", CHART, reuse)
    for flags in [[], ["--set=initialClusterState=new"]]:
        refusal = attempt(*upgrade, *flags).stderr
        assert "insecure=true" in refusal and "tls.generate=true" in refusal
    assert container(objects) == before
    run(*upgrade, "--set=insecure=true")
    assert {"name": "DISTRIBKV_INSECURE", "value": "1"} in container(objects)["env"]
    assert not secrets(objects)

    create_volume(objects, 0)
    run(*objects.helm("uninstall", "distribkv"))
    assert "insecure=true" in attempt(*objects.helm("install", "distribkv", CHART, IMAGE)).stderr


def test_a_protected_release_keeps_its_secret(objects: StatefulSet, directory: Path) -> None:
    run(*objects.helm("install", "distribkv", earlier_chart(OPEN_RELEASE, directory), IMAGE, f"--set={TLS}"))
    before = container(objects)
    assert "tls.secretName" in attempt(*objects.helm("upgrade", "distribkv", CHART, IMAGE)).stderr
    run(*objects.upgrade("replicas=3"))
    assert container(objects)["args"] == before["args"]
    assert "INSECURE" not in json.dumps(container(objects)) and not secrets(objects)


def test_founders_stay_out_after_a_rollback(release: Release) -> None:  # noqa: F811
    """The first revision lists only the founders, which need no other member to found a cluster."""
    release.install("replicas=3")
    write_key(release)
    release.follow("Scale up")
    release.run(f"helm -n {NAMESPACE} rollback distribkv 1")
    release.run(f"kubectl -n {NAMESPACE} scale statefulset distribkv --replicas=4")
    release.lose_volumes(0, 1, 2)
    for index in range(3):
        wait_for_line(release.pod(index), "kvserver waiting: joining")
        assert not release.pod(index).passes("readinessProbe")


def test_only_an_installation_without_volumes_founds_again(objects: StatefulSet) -> None:
    def state() -> list[str]:
        found = json.loads(objects.kubectl("get", "configmaps", "-ojson"))["items"]
        return [it["data"]["INITIAL_CLUSTER_STATE"] for it in found]

    install = objects.helm("install", "distribkv", CHART, IMAGE)
    uninstall = objects.helm("uninstall", "distribkv")
    run(*install)
    run(*objects.upgrade("replicas=5"))
    assert "has a cluster" in attempt(*objects.upgrade("replicas=3,initialClusterState=new")).stderr
    run(*uninstall)
    run(*install)
    assert state() == ["new"]

    run(*uninstall)
    create_volume(objects, 4)
    assert "data-distribkv-4" in attempt(*install, "--set=initialClusterState=new").stderr
    run(*install)
    assert state() == ["existing"] * 2

"""The Helm chart, in a namespace that enforces the Pod Security level `restricted`."""

import json
import re
import socket
import ssl

import pytest
import yaml

from kubelet import Kubelet
from kubernetes import ApiServer, ControllerManager
from processes import attempt, get, run, wait_for
from release import CHART, HELM, NAMESPACE, Release, readme_commands
from s3 import new_key
from support import ETCD, single

IMAGE = "--set=image.repository=registry.example/distribkv"
GENERATE = "--set=tls.generate=true"
TEMPLATE = [HELM, "template", "distribkv", CHART, f"--namespace={NAMESPACE}", IMAGE, GENERATE]
OPEN = "insecure=true,tls.generate=false"
TLS = "tls.secretName=distribkv-tls"
OPERATORS = f"{TLS},tls.certManager.issuerRef.name=ca,serviceMonitor.enabled=true"
MEMBER_NAMES = ["*.distribkv-members.store.svc", "distribkv.store.svc"]
KEYSPACES = "keyspaces.a.port=2479,keyspaces.b.retention=1h,keyspaceDomain=ks.example"
ARCHIVE = "archive.url=/archive/store,archive.claimName=archive"
RESTORE = f"{ARCHIVE},restore.from=/archive/store"
S3_ACCESS = "archive.secretName=keys,archive.caSecretName=ca,archive.serviceAccountName=default"
ENCRYPTION = "archive.encryptionSecretName=key"
ZONES = "zones={a,b,c}"
VARIANTS = [
    "replicas=3",
    TLS,
    f"{TLS},{KEYSPACES}",
    f"{TLS},tls.peerSecretName=peers,tls.clientCertAuth=false,rootPasswordSecretName=root",
    "seccomp.localhostProfile=distribkv.json,io=io_uring",
    "replicas=1,antiAffinity.required=false,podDisruptionBudget.enabled=false",
    "podSecurityContext.runAsUser=null,podSecurityContext.runAsGroup=null,podSecurityContext.fsGroup=null",
    "minReadySeconds=0,readinessProbe.initialDelaySeconds=35",
    "replicas=16,initialClusterState=existing",
    OPEN,
    "insecure=true,tls.optional=true",
    f"{KEYSPACES},{ARCHIVE},tls.clients={{shop,no}}",
    f"{ZONES},zoneLabel=rack,nodeSelector.disk=ssd,tolerations[0].operator=Exists",
    f"{ZONES},fullnameOverride={'n' * 52},replicas=16,{RESTORE},restore.replicas=5",
    f"fullnameOverride={'n' * 52},persistence.storageClassName=local",
    "nodeSelector.disk=ssd,tolerations[0].operator=Exists,podLabels.a=b,podAnnotations.c=d",
    "imagePullSecrets[0].name=pull,extraArgs={--shards=4},extraEnv[0].name=A,extraEnv[0].value=b",
    f"{TLS},{ARCHIVE},archive.secretName=keys,archive.caSecretName=ca,archive.podAnnotations.a=b",
    f"fullnameOverride={'n' * 52},archive.url=s3://backups,archive.serviceAccountName=role",
    f"{ARCHIVE},{ENCRYPTION},archive.retention=90d",
    f"{RESTORE},{ENCRYPTION},restore.toTime=2026-03-01T14:30:00Z",
    f"{TLS},{S3_ACCESS},restore.from=s3://backups,restore.timeline=09d1c1d942a0e4ea,restore.attempt=2",
]


@pytest.fixture
def api(directory):
    with single("etcd", ETCD, directory) as etcd, ApiServer(directory, [etcd.client_url]) as api:
        etcd.start()
        api.start()
        api.kubectl("create", "namespace", NAMESPACE)
        api.kubectl("create", "serviceaccount", "default", f"--namespace={NAMESPACE}")
        for mode in ["enforce", "warn"]:
            api.kubectl("label", "namespace", NAMESPACE, f"pod-security.kubernetes.io/{mode}=restricted")
        yield api


@pytest.fixture
def release(kvserver, api, directory):
    kubelet = Kubelet(api, NAMESPACE, kvserver.program.resolve())
    with ControllerManager(directory, api) as controllers, kubelet:
        controllers.launch_with_accounts()
        yield Release(kubelet)


def render(values):
    return list(yaml.safe_load_all(run(*TEMPLATE, f"--set={values}")))


def of_kind(kind, objects):
    return [item for item in objects if item["kind"] == kind]


def dry_run(api, objects):
    path = api.directory / "objects.yaml"
    path.write_text(yaml.safe_dump_all(objects))
    checks = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    return attempt(*api.kubectl_command("apply", f"--namespace={NAMESPACE}", f"--filename={path}", *checks))


def pod_of(objects):
    template = of_kind("StatefulSet", objects)[0]["spec"]["template"]
    claim = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
    spec = {**template["spec"], "volumes": [claim, *template["spec"].get("volumes", [])]}
    metadata = {**template["metadata"], "name": "member"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def issue(directory, name, hosts):
    """Writes NAME.crt and NAME.key, and at the first call the CA."""
    new = ["env", f"--chdir={directory}", "openssl", "req", "-x509", "-noenc", "-days", "90"]
    new += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    if not (directory / "ca.crt").exists():
        run(*new, "-subj", "/CN=ca", "-addext", "keyUsage=keyCertSign", "-keyout", "ca.key", "-out", "ca.crt")
    new += ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    new += ["-addext", "extendedKeyUsage=serverAuth,clientAuth"]
    new += ["-addext", "subjectAltName=" + ",".join(f"DNS:{host}" for host in hosts)]
    run(*new, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt")


def create_secret(release, directory):
    issue(directory, "tls", MEMBER_NAMES)
    release.follow("Your own certificates")


def create_claim(release, directory):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "archive"}}
    (directory / "claim.json").write_text(json.dumps({**claim, "spec": spec}))
    release.run(f"kubectl -n {NAMESPACE} create --filename=claim.json")


def commands_with_claim(heading):
    lines = [line.replace("s3://backups", "/archive") for line in readme_commands(heading)]
    assert not any("s3://" in line for line in lines)
    return lines


def archived(pod):
    """The keyspace and the last revision of each span."""
    rows = pod.execute("kvctl", "archive", "list", "/archive/store", "--output=json").splitlines()
    spans = [row for row in map(json.loads, rows) if row["kind"] == "span"]
    return sorted((span["keyspace"], span["last_revision"]) for span in spans)


def restore_values(flags):
    """The values for the flags that a restore has printed."""
    values = []
    for flag, text in re.findall(r"--(\S+) (\S+)", flags):
        key = re.sub(r"-(.)", lambda found: found[1].upper(), flag)
        values.append(f"restore.{key}={text if key == 'toRevision' else json.dumps(text)}")
    return ",".join(values)


def wait_for_snapshots(pod, count):
    wait_for("snapshots", lambda: get(2382, "/metrics", pod.ip), lambda it: f"snapshots_total {count}" in it)


def write_key(release):
    release.pod(0).execute("kvctl", "--keyspace=etcd", "put", "key", "value")


def assert_one_cluster(release, size):
    """All pods vote, have the key of `write_key`, and see each other's writes."""
    pods = [release.ready_pod(index) for index in range(size)]
    assert release.members() == {pod.name: "voter" for pod in pods}
    for pod in pods:
        assert pod.execute("kvctl", "--keyspace=etcd", "get", "key") == "value"
        pod.execute("kvctl", "put", "writer", pod.uid)
        assert pods[0].execute("kvctl", "get", "writer") == pod.uid


def wait_for_line(pod, text):
    wait_for(f"{text!r} from {pod.name}", pod.log.read_text, lambda log: text in log)


def assert_refused(pod, code):
    assert wait_for(f"the exit of {pod.name}", lambda: pod.exit_codes)[0] == code
    assert "kvserver ready" not in pod.log.read_text()


def has_ring(pod):
    return "io_uring" in pod.execute("sh", "-c", "readlink /proc/1/fd/* || true")


def test_lint():
    for values in [*VARIANTS, OPERATORS]:
        run(HELM, "lint", "--strict", CHART, IMAGE, GENERATE, f"--set={values}")


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ("image.repository=", "image.repository"),
        ("replicas=17,initialClusterState=existing", "replicas"),
        ("zones={a,b c}", "/zones/1"),
        (f"{ZONES},extraArgs={{--zone=a}}", "either zones or --zone"),
        (f"{ZONES},zoneLabel=rack,nodeSelector.rack=a", "rack in nodeSelector"),
        ("zones={a,b},zoneLabel=rack,antiAffinity.topologyKey=rack", "one pod in each zone"),
        ("replicas=5", "at most 3 replicas"),
        ("tls.secret=name", "secret"),
        ("tls.certManager.issuerRef.name=ca", "need tls.secretName"),
        ("extraArgs={--force-new-cluster}", "every member"),
        ("extraEnv[0].name=ETCD_FORCE_NEW_CLUSTER", "every member"),
        ("keyspaces.Blue.port=2479", "keyspaces.Blue: a name has"),
        ("keyspaces.etcd.port=2479", "reserved"),
        ("keyspaces.a.port=2380", "port 2380 is in use for peers"),
        ("keyspaces.a.port=2479,keyspaces.b.port=2479", "in use for the keyspace a"),
        ("keyspaces.a.quota=much", "quota"),
        ("keyspaces.a.retention=1h,keyspaces.a.revisions=5", "either retention or revisions"),
        (f"{OPEN},keyspaceDomain=ks.example", "needs certificates"),
        ("tls.generate=false", "Choose: set insecure=true"),
        ("tls.generate=null", "always needs this choice"),
        ("tls.optional=true", "tls.optional needs insecure=true"),
        (f"{OPEN},tls.optional=true", "and tls.generate=true"),
        (f"{TLS},tls.clients={{shop}}", "tls.clients needs"),
        ("tls.clients={Shop}", "/tls/clients/0"),
        ("tls.clientCertAuth=false", "set rootPasswordSecretName, or insecure=true"),
        (f"{TLS},{KEYSPACES},serviceMonitor.enabled=true", "set serviceMonitor.secretName"),
        (f"{TLS},keyspaceDomain=store.svc", "would select a keyspace"),
        ("archive.url=/archive/store", "needs archive.claimName"),
        (f"{ARCHIVE},archive.url=s3://backups", "S3 takes none"),
        (f"{ARCHIVE},archive.url=/archive/../var/tmp", "/archive/url"),
        (f"{ARCHIVE},archive.retention=7", "/archive/retention"),
        ("restore.toRevision=5", "need restore.from"),
        ("restore.from=/archive/store", "needs archive.claimName"),
        (f"{RESTORE},restore.toTime=10m ago", "/restore/toTime"),
        (f"{RESTORE},restore.toTime=2026-03-01T14:30:00Z,restore.toRevision=5", "either restore.toTime"),
        (f"{RESTORE},replicas=5,initialClusterState=existing", "at most 3 replicas"),
        (f"{RESTORE},restore.replicas=2", "/restore/replicas"),
        (f"{RESTORE},restore.replicas=5", "needs as many pods"),
    ],
)
def test_refused_values(values, reason):
    done = attempt(*TEMPLATE, f"--set={values}")
    assert done.returncode != 0 and reason in done.stderr, done.stderr


@pytest.mark.parametrize(
    ("values", "flags"),
    [
        ("resources.requests.cpu=1", []),
        ("resources=null", ["--no-pin", "--cores=2"]),
        ("resources.limits.cpu=null,resources.requests.cpu=100m", ["--no-pin", "--cores=2"]),
        ("resources.limits=null,resources.requests.cpu=2.5", ["--no-pin", "--cores=3"]),
        ("resources.limits=null,resources.requests.cpu=4000m", ["--no-pin", "--cores=4"]),
        ("resources=null,extraArgs={--cores=8}", ["--cores=8"]),
    ],
)
def test_cores_without_a_cpu_limit(values, flags):
    (container,) = pod_of(render(values))["spec"]["containers"]
    assert [flag for flag in container["args"] if flag.startswith(("--no-pin", "--cores"))] == flags


@pytest.mark.parametrize(("value", "seconds"), [("null", 35), ("0", 0), ("70", 70)])
def test_pause_of_a_rollout(value, seconds):
    (members,) = of_kind("StatefulSet", render(f"minReadySeconds={value}"))
    assert members["spec"]["minReadySeconds"] == seconds


def test_objects_for_operators():
    objects = render(OPERATORS)
    (certificate,) = of_kind("Certificate", objects)
    assert set(MEMBER_NAMES) <= set(certificate["spec"]["dnsNames"])
    (monitor,) = of_kind("ServiceMonitor", objects)
    selector = monitor["spec"]["selector"]["matchLabels"].items()
    (service,) = [it for it in of_kind("Service", objects) if selector <= it["metadata"]["labels"].items()]
    assert monitor["spec"]["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]


def test_objects_for_keyspaces():
    objects = render(f"{OPERATORS},{KEYSPACES}")
    assert of_kind("StatefulSet", objects) == of_kind("StatefulSet", render(OPERATORS))
    assert [service["spec"]["ports"][-1]["port"] for service in of_kind("Service", objects)] == [2479] * 2
    certificate, scraper = of_kind("Certificate", objects)
    assert {"*.ks.example", "*.distribkv-2.ks.example"} <= set(certificate["spec"]["dnsNames"])
    (monitor,) = of_kind("ServiceMonitor", objects)
    assert monitor["spec"]["endpoints"][1]["path"] == "/metrics/keyspaces"
    assert monitor["spec"]["endpoints"][1]["tlsConfig"]["keySecret"]["name"] == scraper["spec"]["secretName"]
    assert "server auth" not in scraper["spec"]["usages"]


def test_objects_for_the_archive():
    values = f"{OPERATORS},serviceMonitor.labels.release=prometheus"
    before, after = render(f"{values},archive=null"), render(f"{values},{ARCHIVE}")
    service, deployment, monitor = [it for it in after if it not in before]
    labels = deployment["spec"]["template"]["metadata"]["labels"].items()
    for item in after:
        if selector := item.get("spec", {}).get("selector"):
            assert (selector.get("matchLabels", selector).items() <= labels) == (item not in before), item
    assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    assert monitor["spec"]["endpoints"][0]["relabelings"][0]["replacement"].startswith("distribkv-archive")


def test_only_a_given_retention_replaces_the_stored_one():
    assert "--retention" not in run(*TEMPLATE, f"--set={ARCHIVE}")
    assert "--retention=90d" in run(*TEMPLATE, f"--set={ARCHIVE},archive.retention=90d")


def test_values_of_the_archive_stay_text():
    values = '--set-string=archive.url=s3://b/a: "b" #$(C),archive.secretName=1,archive.serviceAccountName=no'
    (deployment,) = of_kind("Deployment", yaml.safe_load_all(run(*TEMPLATE, values)))
    spec = deployment["spec"]["template"]["spec"]
    assert spec["serviceAccountName"] == "no"
    assert spec["containers"][0]["args"][0] == 's3://b/a: "b" #$$(C)'
    assert spec["containers"][0]["envFrom"] == [{"secretRef": {"name": "1"}}]


def test_objects_for_a_restore():
    values = f"{S3_ACCESS},{ENCRYPTION},archive.url=s3://b,archive.extraEnv[0].name=A"
    assert pod_of(render(values)) == pod_of(render("archive=null,restore=null"))
    restore = {"from": "s3://b/$(C)", "toRevision": 1 << 40}
    restore |= {"withoutKeyspaces": ["a", "b"], "withoutNativeKeys": True}
    template = [*TEMPLATE, f"--set={values}", f"--set-json=restore={json.dumps(restore)}"]
    spec = pod_of(yaml.safe_load_all(run(*template)))["spec"]
    (container,) = spec["containers"]
    assert container["command"][-2:] == ["--from=s3://b/$$(C)", f"--to-revision={1 << 40}"]
    omissions = ["--without-keyspace=a", "--without-keyspace=b", "--without-native-keys"]
    assert container["command"][-5:-2] == omissions
    assert {"secretRef": {"name": "keys"}} in container["envFrom"]
    assert {"A", "AWS_CA_BUNDLE"} <= {variable["name"] for variable in container["env"]}
    assert spec["serviceAccountName"] == "default"
    assert "only `helm install`" in attempt(*template, "--is-upgrade").stderr
    native = "restore.from=s3://b,restore.redistribute=true,restore.nativeBackup=extra-1,restore.elapsed=2h"
    command = pod_of(render(f"{values},{native}"))["spec"]["containers"][0]["command"]
    assert command[-4:] == ["--redistribute", "--elapsed=2h", "--from=s3://b", "--native-backup=extra-1"]
    assert "- --allow-public\n" in run(*TEMPLATE, f"--set={RESTORE},restore.allowPublic=true")


def test_dry_run(api):
    for values in VARIANTS:
        objects = render(values)
        done = dry_run(api, [*objects, pod_of(objects)])
        assert done.returncode == 0, f"{values}: {done.stderr}"
    as_root = dry_run(api, [pod_of(render("podSecurityContext.runAsUser=0"))])
    assert "forbidden: violates PodSecurity" in as_root.stderr


def test_defaults_then_io_uring(release, api):
    release.follow("Install")
    write_key(release)
    first = release.pod(0)
    status = first.execute("cat", "/proc/1/status")
    for line in ["Uid:\t10001", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"]:
        assert line in status
    assert "ro" in first.execute("findmnt", "--noheadings", "--output=OPTIONS", "/").split(",")
    assert not has_ring(first)
    assert "etcd_server_has_leader 1" in get(2381, "/metrics", first.ip)
    budget = ["poddisruptionbudget", "distribkv", f"--namespace={NAMESPACE}"]
    wait_for("the budget", lambda: api.read(*budget)["status"], lambda it: it["disruptionsAllowed"] == 1)

    release.follow("Upgrade")
    release.follow("io_uring")
    assert first.exit_codes == [0]
    assert_one_cluster(release, 3)
    assert all(has_ring(release.pod(index)) for index in range(3))


@pytest.mark.parametrize(
    "values",
    ["io=auto", *(f"io={io},seccomp.localhostProfile=distribkv.json" for io in ["io_uring", "epoll"])],
    ids=["runtime_default", "localhost_io_uring", "localhost_epoll"],
)
def test_scale_and_replace(release, directory, values):
    release.install(values)
    write_key(release)
    first = release.pod(0)
    first.execute("kvctl", "snapshot")
    release.follow("Scale up")
    assert_one_cluster(release, 4)
    release.follow("Scale down")
    assert_one_cluster(release, 3)
    release.follow("Replace a lost volume")
    assert_one_cluster(release, 3)
    release.follow("Spread the shards")
    release.follow("Scale up")
    assert_one_cluster(release, 4)
    assert release.pod(0) is first and not first.exit_codes
    first.execute("kvctl", "backup", "/var/lib/distribkv/backup")

    release.delete_pods(0, 1, 2, 3)
    assert_one_cluster(release, 4)
    for log in directory.glob("distribkv-*.log"):
        denied = [line for line in log.read_text().splitlines() if "os error 38" in line]
        assert all("io_uring" in line for line in denied), denied


def test_commands_in_a_pod(release):
    """The pod's name does not resolve, and only its volume is writable."""
    release.install("replicas=1")
    pod, backup = release.pod(0), "/var/lib/distribkv/backup"
    release.kubelet.hosts.write_text("")
    pod.execute("kvctl", "status")
    write_key(release)
    pod.execute("kvctl", "backup", backup)
    pod.execute("kvctl", "keyspace", "restore", "copy", backup, "--from-keyspace=etcd")
    assert pod.execute("kvctl", "--keyspace=copy", "get", "key") == "value"
    assert "/var/lib/distribkv" in pod.execute("kvserver", "tune", "--seconds=1")


def test_archiver_before_the_members(release, directory):
    create_claim(release, directory)
    release.install("replicas=1")
    scale = f"kubectl -n {NAMESPACE} scale statefulset distribkv --replicas"
    release.upgrade(f"{ARCHIVE} --wait")
    first = release.archiver()
    release.run(f"{scale}=0")
    wait_for("the end of the member", lambda: "distribkv-0" not in release.kubelet.pods)
    release.run(f"kubectl -n {NAMESPACE} delete pod {first.name}")
    wait_for("a new archiver", lambda: set(release.kubelet.pods) - {first.name})
    pod = release.archiver()
    wait_for_line(pod, "waiting")
    assert not pod.passes("readinessProbe")
    release.run(f"{scale}=1")
    wait_for("the readiness of the archiver", lambda: pod.passes("readinessProbe"))
    assert not pod.exit_codes


def test_tls_for_a_running_cluster(release, directory):
    release.install("insecure=true")
    write_key(release)
    create_secret(release, directory)
    release.upgrade(f"{TLS},insecure=false")
    wait_for("the first pod with TLS", lambda: "--client-cert-auth" in release.pod(2).container["args"])
    release.delete_pods(0, 1, 2)
    assert_one_cluster(release, 3)

    pod = release.pod(0)
    issue(directory, "client", ["client.store.svc"])
    etcdctl = release.beside("etcdctl", "--write-out=json")
    etcdctl += [f"--endpoints=https://{pod.host}:2379", f"--cacert={directory}/ca.crt"]
    assert attempt(*etcdctl, "get", "key").returncode != 0
    etcdctl += [f"--cert={directory}/client.crt", f"--key={directory}/client.key"]
    health = json.loads(run(*etcdctl, "endpoint", "health", "--cluster"))
    assert [member["health"] for member in health] == [True] * 3

    context = ssl.create_default_context(cafile=directory / "ca.crt")
    context.load_cert_chain(directory / "client.crt", directory / "client.key")

    def served_names():
        with context.wrap_socket(socket.socket(), server_hostname="distribkv.store.svc") as connection:
            connection.connect((pod.ip, 2379))
            return connection.getpeercert()["subjectAltName"]

    issue(directory, "tls", [*MEMBER_NAMES, "renewed.example"])
    secret = release.run(f"{readme_commands('Your own certificates')[0]} --dry-run=client --output=yaml")
    (directory / "secret.yaml").write_text(secret)
    release.run("kubectl replace --filename=secret.yaml")
    wait_for("the renewed certificate", served_names, lambda names: ("DNS", "renewed.example") in names)
    assert not pod.exit_codes


def test_lost_volume_in_the_state_new(release):
    release.install("initialClusterState=new")
    write_key(release)
    release.lose_volumes(1)
    assert_refused(release.pod(1), 20)
    log = release.pod(1).log.read_text()
    replace = readme_commands("Replace a lost volume")[3].partition(" -- ")[2]
    assert " ".join(replace.split()) in log and "--recover" not in log
    release.follow("Replace a lost volume")
    assert_one_cluster(release, 3)

    release.run(f"kubectl -n {NAMESPACE} scale statefulset distribkv --replicas=4")
    assert_refused(release.pod(3), 2)


def test_declared_keyspaces(release):
    """The first keyspace activates the catalog, here while the pods still have the state `new`."""

    def settings():
        rows = map(json.loads, first.execute("kvctl", "keyspace", "list", "--output=json").splitlines()[1:])
        return {row["name"]: (row["port"], row["quota_bytes"], row["retention"]) for row in rows}

    def etcdctl(pod, *arguments):
        flags = release.certificate("distribkv-client-root").etcdctl_flags()
        return run(*release.beside("etcdctl", f"--endpoints=https://{pod.host}:2479", *flags, *arguments))

    release.install("initialClusterState=new,keyspaces.green.revisions=2000000")
    first = release.pod(0)
    release.follow("Keyspaces")
    green = (None, None, "2000000 revisions")
    assert settings() == {"blue": (2479, 2 << 30, None), "green": green}
    etcdctl(first, "put", "key", "blue")
    release.upgrade("keyspaces.green=null,keyspaces.blue.retention=1h")
    release.follow("Keyspaces")
    assert settings() == {"blue": (2479, 2 << 30, "1h"), "green": green}
    assert release.pod(0) is first and not first.exit_codes

    write_key(release)
    release.delete_pods(0, 1, 2)
    assert_one_cluster(release, 3)
    release.lose_volumes(1)
    assert_refused(release.pod(1), 20)
    release.follow("Replace a lost volume")
    assert etcdctl(release.ready_pod(1), "get", "key") == "key\nblue\n"


def test_archive(release, directory):
    """The manual's commands with TLS and access control, and a claim in place of the bucket."""
    create_keys, turn_on, verify, restore = commands_with_claim("Archive")
    (directory / "s3.env").write_text("KVCTL_USER=root\nKVCTL_PASSWORD=secret\n")
    create_secret(release, directory)
    release.install(f"{TLS},replicas=1,archive.claimName=archive,archive.interval=1s")
    first = release.pod(0)
    first.execute("sh", "-c", "echo secret | kvctl user add root && kvctl auth enable")
    create_claim(release, directory)
    release.run(create_keys)
    release.run(turn_on)
    pod = release.archiver()
    wait_for_snapshots(pod, 1)
    pod.execute("kvctl", "--keyspace=etcd", "put", "key", "value")
    wait_for("the upload of the key", lambda: archived(pod), lambda it: it == [("etcd", 2)])
    assert release.run(verify).startswith("ok ")
    release.run(restore)
    assert pod.execute("kvctl", "--keyspace=past", "get", "key") == "value"
    wait_for_snapshots(pod, 2)

    release.upgrade("archive.url=")
    wait_for_line(pod, " stopped\n")
    assert release.pod(0) is first and not first.exit_codes


def test_restore(release, directory):
    uninstall, delete_volumes, restore, _logs, end_restore, serve = commands_with_claim("Restore")
    create_key, store_key, use_key, back_up = commands_with_claim("Encryption")
    create_claim(release, directory)
    release.install("replicas=3")
    new_key(directory / create_key.removeprefix("age-keygen -o "))
    release.run(store_key)
    release.run(use_key)
    release.upgrade(f"{ARCHIVE},archive.interval=1s --wait")
    pod = release.archiver()
    pod.execute("kvctl", "keyspace", "create", "blue")
    wait_for_snapshots(pod, 2)
    release.run(back_up)
    starts = pod.execute("sh", "-c", "head -qn1 /archive/monday.backup /archive/store/etcd/*/snapshot-*")
    assert starts.split() == ["age-encryption.org/v1"] * 2
    pod.execute("kvctl", "--keyspace=blue", "put", "key", "blue")
    wait_for("the upload of the key", lambda: archived(pod), lambda it: ("blue", 2) in it)
    write_key(release)
    pod.execute("kvctl", "--keyspace=etcd", "put", "key", "mistake")
    wait_for("the upload of the keys", lambda: archived(pod), lambda it: it == [("blue", 2), ("etcd", 3)])
    (directory / "store.yaml").write_text(release.run(f"helm -n {NAMESPACE} get values distribkv -o yaml"))
    release.run(uninstall)
    wait_for("the end of all pods", lambda: list(release.kubelet.pods), lambda pods: not pods)

    release.run(restore.replace(" --wait", ""))
    assert_refused(release.pod(0), 2)
    wait_for_line(release.pod(0), "is not empty")
    release.run(uninstall)
    release.run(delete_volumes)
    release.run(f"{restore},restore.toRevision=2")
    assert sorted(release.kubelet.pods) == [f"distribkv-{index}" for index in range(3)]
    logs = [release.pod(index).log.read_text() for index in range(3)]
    (flags,) = {re.search(r"restore every node with (.*), before", log)[1] for log in logs}
    release.run(uninstall)
    wait_for("the end of all pods", lambda: list(release.kubelet.pods), lambda pods: not pods)
    release.run(delete_volumes)
    release.run(f"{restore} --set-json '{restore_values(flags)}'")
    assert flags in release.pod(2).log.read_text()
    release.run(end_restore)
    release.run(serve)
    assert_one_cluster(release, 3)
    pod = release.archiver()
    wait_for_snapshots(pod, 2)
    assert [revision > 1 << 40 for name, revision in archived(pod) if name == "etcd"] == [False, True]

    release.lose_volumes(1)
    assert_refused(release.pod(1), 20)
    release.follow("Replace a lost volume")
    assert_one_cluster(release, 3)
    assert pod.execute("kvctl", "--keyspace=blue", "get", "key") == "blue"


def test_scaling_in_the_state_new(release):
    """The two new pods are a majority of the three that they list as founders."""
    release.install("replicas=1")
    write_key(release)
    release.upgrade("initialClusterState=new,replicas=3")
    for index in [1, 2]:
        wait_for_line(release.pod(index), "known to 1 of the 2 other nodes")
        assert not release.pod(index).passes("readinessProbe")
    assert_one_cluster(release, 1)


def test_empty_volumes_found_no_cluster(release):
    """The only founder of a cluster needs no other node to found it again."""
    release.install("replicas=1")
    write_key(release)
    release.upgrade("replicas=3")
    for index in [1, 2]:
        pod = release.pod(index)
        wait_for_line(pod, "kvctl member add")
        release.pod(0).execute("kvctl", "member", "add", pod.name, f"--peer-urls={pod.host}:2380", "--wait")
    assert_one_cluster(release, 3)

    release.run(f"helm -n {NAMESPACE} uninstall distribkv")
    wait_for("the end of all pods", lambda: list(release.kubelet.pods), lambda pods: not pods)
    release.install("initialClusterState=existing")
    assert_one_cluster(release, 3)

    release.lose_volumes(0)
    assert_refused(release.pod(0), 20)
    release.lose_volumes(0, 1, 2)
    for index in range(3):
        wait_for_line(release.pod(index), "kvserver waiting: joining")
        assert not release.pod(index).passes("readinessProbe")

"""The steps for kubeadm in migration/kubernetes.md, with its YAML: a move, a join and an upgrade."""

import hashlib
import json
import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import yaml

from kubernetes import ApiServer
from processes import Process, run, start_all, wait_for, with_mounts
from support import CONDA_BIN, ETCD

PAGE = Path(__file__).resolve().parents[3] / "proto" / "etcd" / "migration" / "kubernetes.md"
KUBEADM = str(CONDA_BIN / "kubeadm")
IMAGE = "registry.example.com/distribkv/etcd:0.8.0"
PATCHES = "--patches=/etc/kubernetes/patches"
# admin.conf has a token here, and no certificate that kubeadm could renew.
UPGRADE = ["upgrade", "node", "phase", "control-plane", "--certificate-renewal=false"]
CONFIG = "--config=/etc/kubeadm.yaml"
SYSTEM = "--namespace=kube-system"
# kubeadm refuses loopback addresses. These exist only in the network namespace of the run.
ADDRESSES = ["192.0.2.11", "192.0.2.12", "192.0.2.13"]
COMPONENTS = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]


class Host(Process):
    """A control plane host with its own /etc and /var/lib. It runs etcd's manifest, as a kubelet would."""

    def __init__(self, number, directory, kvserver):
        super().__init__(f"node{number}", directory)
        self.ip = ADDRESSES[number - 1]
        self.host, self.port = f"127.0.0.{number}", 2381
        self.kvserver = kvserver
        self.root = directory / self.name
        self.files = self.root / "etc" / "kubernetes"
        self.manifest = self.files / "manifests" / "etcd.yaml"
        self.running_manifest = None
        # No container runtime listens on the socket, and kubeadm looks for no other.
        self.runtime = f"unix://{self.root}/runtime.sock"
        for path in [self.files / "patches", self.files / "pki/etcd", self.root / "lib", self.root / "run"]:
            path.mkdir(parents=True)
        run("ip", "address", "replace", f"{self.ip}/32", "dev", "lo")

    def inside(self, *command):
        mounts = {"/run": self.root / "run", "/var/lib": self.root / "lib", "/etc": self.root / "etc"}
        return with_mounts(mounts, *command)

    def init_phase(self, *phase):
        run(*self.inside(KUBEADM, "init", "phase", *phase, CONFIG))

    def prepare(self, first):
        """Creates the certificates, with the authorities of the host `first`."""
        node = {"name": self.name, "criSocket": self.runtime}
        init = {"nodeRegistration": node, "localAPIEndpoint": {"advertiseAddress": self.ip}}
        # On one machine, a peer may connect from any of the addresses.
        cluster = {"etcd": {"local": {"peerCertSANs": ADDRESSES}}}
        cluster["kubernetesVersion"] = run(KUBEADM, "version", "--output=short").strip()
        api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        kinds = {"InitConfiguration": init, "ClusterConfiguration": cluster}
        documents = [{**api, "kind": kind, **settings} for kind, settings in kinds.items()]
        (self.root / "etc" / "kubeadm.yaml").write_text(yaml.safe_dump_all(documents))
        if self is not first:
            for path in first.files.glob("pki/**/ca.*"):
                shutil.copy(path, self.files / path.relative_to(first.files))
        self.init_phase("certs", "all")
        self.init_phase("kubeconfig", "kubelet")
        self.init_phase("control-plane", "all")

    def register(self, api):
        (self.files / "admin.conf").write_text(api.kubectl("config", "view", "--flatten"))
        annotations = {"kubeadm.alpha.kubernetes.io/cri-socket": self.runtime}
        metadata = {"name": self.name, "annotations": annotations}
        self.create(api, {"apiVersion": "v1", "kind": "Node", "metadata": metadata})

    def create(self, api, resource):
        file = self.root / "resource.json"
        file.write_text(json.dumps(resource))
        api.kubectl("create", "--validate=false", f"--filename={file}")

    def mirror(self, api, component):
        """Publishes a static pod. kubeadm finds the members and detects a restart by its annotations."""
        text = self.manifest.with_stem(component).read_bytes()
        pod, name, digest = yaml.safe_load(text), f"{component}-{self.name}", hashlib.sha256(text).hexdigest()
        pod["metadata"]["name"], pod["spec"]["nodeName"] = name, self.name
        annotations = pod["metadata"].setdefault("annotations", {})
        annotations |= {"kubernetes.io/config.hash": digest, "kubernetes.io/config.mirror": digest}
        api.kubectl("delete", "pod", name, SYSTEM, "--force", "--ignore-not-found")
        self.create(api, pod)
        running = json.dumps({"status": {"phase": "Running"}})
        api.kubectl("patch", "pod", name, SYSTEM, "--subresource=status", f"--patch={running}")

    def pod(self):
        return yaml.safe_load(self.manifest.read_text())

    def launch(self):
        self.running_manifest = self.pod()
        (container,) = self.running_manifest["spec"]["containers"]
        store = ETCD if container["image"].startswith("registry.k8s.io/") else self.kvserver
        flags = [flag.replace("127.0.0.1", self.host) for flag in container["command"][1:]]
        self.command = self.inside(str(store.program), *flags, *store.small_flags)
        super().launch()

    def has_new_manifest(self):
        try:
            return self.pod() not in [None, self.running_manifest]
        except FileNotFoundError:
            return False

    def change(self, api, *arguments):
        """Runs a command of kubeadm that writes etcd's manifest, and waits for its pod."""
        with Process(f"kubeadm-{self.name}", self.root.parent) as kubeadm:
            kubeadm.command = self.inside(KUBEADM, *arguments)
            kubeadm.launch()
            wait_for("a new manifest", self.has_new_manifest, process=kubeadm)
            assert kubeadm.is_running(), kubeadm.log.read_text()
            self.restart()
            api.wait_until_ready()
            self.mirror(api, "etcd")
            wait_for("the end of kubeadm", lambda: not kubeadm.is_running(), process=kubeadm)
            assert kubeadm.process.returncode == 0, kubeadm.log.read_text()

    def join(self, api, *flags):
        identity = [f"--node-name={self.name}", f"--apiserver-advertise-address={self.ip}"]
        self.change(api, "join", "phase", "etcd-join", "--control-plane", *identity, *flags)

    def client_files(self):
        names = ["etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key"]
        return [self.files / "pki" / name for name in names]

    def etcdctl(self, *arguments):
        ca, certificate, key = self.client_files()
        tls = [f"--cacert={ca}", f"--cert={certificate}", f"--key={key}"]
        return run("etcdctl", f"--endpoints=https://{self.ip}:2379", *tls, *arguments)


def start_on_etcd(api, hosts):
    """The first two hosts become members."""
    first = hosts[0]
    for host in hosts:
        host.prepare(first)
    first.init_phase("etcd", "local")
    first.start()
    ca, certificate, key = first.client_files()
    api.command += [f"--etcd-cafile={ca}", f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}"]
    api.start()
    for host in hosts:
        host.register(api)
        for component in COMPONENTS[1:]:
            host.mirror(api, component)
    first.mirror(api, "etcd")
    first.init_phase("upload-config", "all", f"--kubeconfig={first.files}/admin.conf")
    hosts[1].join(api)


def configure(api, local_etcd):
    config = yaml.safe_load(api.read("configmap/kubeadm-config", SYSTEM)["data"]["ClusterConfiguration"])
    config["etcd"]["local"] |= local_etcd
    patch = json.dumps({"data": {"ClusterConfiguration": yaml.safe_dump(config)}})
    api.kubectl("patch", "configmap/kubeadm-config", SYSTEM, f"--patch={patch}")


def move(api, hosts, patch):
    api.stop()
    snapshot = str(api.directory / "snap.db")
    hosts[0].etcdctl("snapshot", "save", snapshot)
    peers = ",".join(f"{host.name}=https://{host.ip}:2380" for host in hosts)
    for host in hosts:
        host.stop()
        shutil.move(host.root / "lib" / "etcd", host.root / "lib" / "etcd.old")
        flags = [f"--name={host.name}", "--data-dir=/var/lib/etcd", f"--initial-cluster={peers}"]
        flags += ["--initial-cluster-token=etcd-cluster"]
        flags += [f"--initial-advertise-peer-urls=https://{host.ip}:2380"]
        run(*host.inside(*host.kvserver.restore, snapshot, *flags))
        pod = host.pod()
        pod["spec"] |= patch["spec"]
        pod["spec"]["containers"][0]["image"] = IMAGE
        host.manifest.write_text(yaml.safe_dump(pod))
    start_all(hosts)
    api.start()


def test_kubeadm_keeps_the_image(kvserver, directory):
    settings, patch = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL))
    with ExitStack() as stack:
        hosts = [stack.enter_context(Host(number, directory, kvserver)) for number in [1, 2, 3]]
        api = stack.enter_context(ApiServer(directory, [f"https://{ADDRESSES[0]}:2379"]))
        start_on_etcd(api, hosts)
        api.kubectl("create", "configmap", "before-the-move")

        configure(api, settings["etcd"]["local"])
        for host in hosts:
            (host.files / "patches" / "etcd.yaml").write_text(yaml.safe_dump(patch))
        move(api, hosts[:2], patch)
        hosts[2].join(api, PATCHES)
        assert hosts[2].pod()["spec"]["containers"][0]["image"] == IMAGE
        assert hosts[2].pod()["spec"]["securityContext"] == patch["spec"]["securityContext"]

        for host in hosts:
            host.change(api, *UPGRADE, PATCHES)
            assert host.pod()["spec"]["containers"][0]["image"] == IMAGE
            assert host.pod()["spec"]["securityContext"] == patch["spec"]["securityContext"]
            assert host.etcdctl("get", "/registry/configmaps/default/before-the-move", "--keys-only")

        members = json.loads(hosts[0].etcdctl("member", "list", "--write-out=json"))["members"]
        voters = {member["name"]: member["clientURLs"] for member in members if not member.get("isLearner")}
        assert voters == {host.name: [f"https://{host.ip}:2379"] for host in hosts}

"""Stands in for the kubelet, the volume provisioner and the DNS of one namespace.

A thread starts the pods that the API server lists, restarts their containers, and reports their readiness.
Each new pod gets a new address, and each new claim an empty directory.
"""

import base64
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from containers import BRIDGE, Inputs, Pod, copy_programs
from kubernetes import ApiServer
from processes import attempt, run

# The bridge exists only in the network namespace of the suite.
SUBNET = "10.244.0"
SYNC_SECONDS = 1
PROBES = ["startupProbe", "livenessProbe", "readinessProbe"]


def ready_condition(status: str, since: str = "2020-01-01T00:00:00Z") -> dict[str, str]:
    """With the default time, a rollout does not wait for minReadySeconds."""
    return {"type": "Ready", "status": status, "lastTransitionTime": since}


class Kubelet:
    def __init__(self, api: ApiServer, namespace: str, kvserver: Path) -> None:
        self.api = api
        self.namespace_flag = f"--namespace={namespace}"
        self.directory = api.directory
        self.hosts = self.directory / "hosts"
        self.programs = self.directory / "programs"
        self.pods: dict[str, Pod] = {}
        self.objects: dict[tuple[str, str], Any] = {}
        self.addresses = (f"{SUBNET}.{number}" for number in range(2, 255))
        self.stopping = threading.Event()
        self.hosts.touch()
        copy_programs(kvserver, self.programs)

    def __enter__(self) -> Self:
        run("ip", "link", "add", "name", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.1/24", "dev", BRIDGE)
        self.loop = ThreadPoolExecutor(1).submit(self.sync_until_stopped)
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stopping.set()
        try:
            self.loop.result()
        finally:
            for pod in self.pods.values():
                pod.remove()
            run("ip", "link", "delete", BRIDGE)

    def sync_until_stopped(self) -> None:
        while not self.stopping.wait(SYNC_SECONDS):
            items = self.api.read("pods,pvc,configmaps,secrets", self.namespace_flag)["items"]
            self.objects = {(item["kind"], item["metadata"]["name"]): item for item in items}
            manifests = {item["metadata"]["uid"]: item for item in items if item["kind"] == "Pod"}
            for pod in list(self.pods.values()):
                if pod.uid not in manifests:
                    self.pods.pop(pod.name).remove()
            for manifest in manifests.values():
                self.sync_pod(manifest)

    def sync_pod(self, manifest: Any) -> None:
        name = manifest["metadata"]["name"]
        if name not in self.pods:
            self.pods[name] = Pod(manifest, next(self.addresses), self.directory)
            self.pods[name].connect()
            self.hosts.write_text("".join(f"{pod.ip} {pod.host}\n" for pod in self.pods.values()))
        pod = self.pods[name]
        inputs = self.inputs(pod)
        if inputs and not pod.is_running():
            pod.start(inputs)
        ready = str(all(pod.passes(probe) for probe in PROBES if probe in pod.container))
        if pod.process and [it["status"] for it in manifest["status"].get("conditions", [])] != [ready]:
            status = {"phase": "Running", "conditions": [ready_condition(ready)]}
            # The patch fails if the pod was deleted or replaced meanwhile.
            patch = json.dumps({"metadata": {"uid": pod.uid}, "status": status})
            flags = [self.namespace_flag, "--subresource=status", f"--patch={patch}"]
            attempt(*self.api.kubectl_command("patch", "pod", name, *flags))

    def inputs(self, pod: Pod) -> Inputs | None:
        """Updates the volumes of a pod. Returns None while it lacks an object."""
        inputs = Inputs({}, {"/usr/local/bin": self.programs, "/etc/hosts": self.hosts})
        for source in pod.container.get("envFrom", []):
            kind, key = ("Secret", "secretRef") if "secretRef" in source else ("ConfigMap", "configMapRef")
            found = self.objects.get((kind, source[key]["name"]))
            if not found and source[key].get("optional"):
                continue
            if not found:
                return None
            for name, value in found["data"].items():
                inputs.variables[name] = base64.b64decode(value).decode() if kind == "Secret" else value
        volumes = {volume["name"]: volume for volume in pod.spec["volumes"]}
        for mount in pod.container["volumeMounts"]:
            if not (path := self.provide(volumes[mount["name"]], pod)):
                return None
            inputs.mounts[mount["mountPath"]] = path
        return inputs

    def provide(self, volume: Any, pod: Pod) -> Path | None:
        """Returns the directory of a volume, which belongs to root and to the pod's fsGroup."""
        if "secret" in volume:
            source = self.objects.get(("Secret", volume["secret"]["secretName"]))
        elif "emptyDir" in volume:
            source = {"metadata": {"uid": f"{pod.uid}-{volume['name']}"}}
        else:
            source = self.objects.get(("PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"]))
        if not source or "deletionTimestamp" in source["metadata"]:
            return None
        # The volume of a Secret follows its name, also if the Secret is created again.
        own = f"{pod.uid}-{volume['name']}"
        path = self.directory / (own if "secret" in volume else str(source["metadata"]["uid"]))
        path.mkdir(exist_ok=True)
        os.chown(path, 0, pod.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        for name, content in source.get("data", {}).items():
            staged = path / ".staged"
            staged.write_bytes(base64.b64decode(content))
            staged.chmod(volume["secret"]["defaultMode"])
            staged.replace(path / name)
        return path

"""Runs the container of a pod under runc, with the user, limits and seccomp profile of its specification.

The image consists of this machine's /usr and the programs under test.
"""

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from processes import STOP_SECONDS, attempt, get, run, wait_for
from support import DEBIAN

BRIDGE = "pods"
# The default profile of CRI-O and Podman. It denies io_uring.
RUNTIME_DEFAULT = DEBIAN / "usr" / "share" / "containers" / "seccomp.json"
LOCALHOST_PROFILES = {"distribkv.json": Path(__file__).parents[3] / "tuning" / "host" / "seccomp.json"}
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
CPU_PERIOD_US = 100_000


@dataclass
class Inputs:
    """The variables from ConfigMaps and Secrets, and the source of each mount by its path in the container."""

    variables: dict[str, str]
    mounts: dict[str, Path]


def copy_programs(kvserver: Path, directory: Path) -> None:
    directory.mkdir()
    shutil.copy(kvserver, directory / "kvserver")
    shutil.copy(kvserver.with_name("kvctl"), directory)


def seccomp_filter(choice: dict[str, str]) -> dict[str, Any]:
    """Selects the rules for this processor and a container without capabilities."""
    is_default = choice["type"] == "RuntimeDefault"
    path = RUNTIME_DEFAULT if is_default else LOCALHOST_PROFILES[choice["localhostProfile"]]
    profile = json.loads(path.read_text())
    architecture = ARCHITECTURES[os.uname().machine]
    rules = []
    for rule in profile["syscalls"]:
        needs = rule.get("includes", {})
        if "caps" not in needs and architecture in needs.get("arches", [architecture]):
            rules.append(rule)
    return {**profile, "syscalls": rules}


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda reference: variables[reference[1]], text)


class Pod:
    """A network namespace on the bridge, and one container that can restart in it."""

    def __init__(self, manifest: Any, ip: str, directory: Path) -> None:
        self.name: str = manifest["metadata"]["name"]
        self.uid: str = manifest["metadata"]["uid"]
        self.spec = manifest["spec"]
        (self.container,) = self.spec["containers"]
        subdomain, namespace = self.spec.get("subdomain"), manifest["metadata"]["namespace"]
        self.host = f"{self.name}.{subdomain}.{namespace}.svc" if subdomain else self.name
        self.ip = ip
        self.bundle = directory / self.uid
        self.log = directory / f"{self.name}-{ip}.log"
        self.runc = [str(DEBIAN / "usr" / "sbin" / "runc"), f"--root={directory / 'runc'}"]
        self.process: subprocess.Popen[bytes] | None = None
        self.exit_codes: list[int] = []
        (self.bundle / "root").mkdir(parents=True)
        for name in ["bin", "lib", "lib64"]:
            (self.bundle / "root" / name).symlink_to(f"usr/{name}")
        self.log.touch()
        self.sandbox = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        self.network = Path(f"/proc/{self.sandbox.pid}/ns/net")

    def connect(self) -> None:
        wait_for("the pod's network", lambda: not self.network.samefile("/proc/self/ns/net"))
        peer = ["peer", "name", "eth0", "netns", str(self.sandbox.pid)]
        run("ip", "link", "add", "name", f"pod{self.uid[:8]}", "master", BRIDGE, "up", "type", "veth", *peer)
        for command in ["link set lo up", "link set eth0 up", f"address add {self.ip}/24 dev eth0"]:
            run("nsenter", f"--net={self.network}", "ip", *command.split())

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self, inputs: Inputs) -> None:
        if self.process:
            self.exit_codes.append(self.process.wait())
        config = {
            "ociVersion": "1.0.2",
            "hostname": self.name,
            "root": {"path": "root", "readonly": self.container["securityContext"]["readOnlyRootFilesystem"]},
            "process": self.process_config(inputs),
            "mounts": self.mounts_config(inputs),
            "linux": self.linux_config(),
        }
        (self.bundle / "config.json").write_text(json.dumps(config))
        with self.log.open("ab") as log:
            command = [*self.runc, "run", f"--bundle={self.bundle}", self.uid]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def process_config(self, inputs: Inputs) -> dict[str, Any]:
        variables = {"PATH": "/usr/local/bin:/usr/bin", **inputs.variables}
        for variable in self.container["env"]:
            if "valueFrom" in variable:
                assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name", variable
                variables[variable["name"]] = self.name
            else:
                variables[variable["name"]] = expand(variable["value"], variables)
        ids = self.spec["securityContext"]
        return {
            "args": [expand(word, variables) for word in self.container["command"] + self.container["args"]],
            "env": [f"{name}={value}" for name, value in variables.items()],
            "cwd": "/",
            "user": {"uid": ids["runAsUser"], "gid": ids["runAsGroup"], "additionalGids": [ids["fsGroup"]]},
            "capabilities": {},
            "noNewPrivileges": not self.container["securityContext"]["allowPrivilegeEscalation"],
        }

    def mounts_config(self, inputs: Inputs) -> list[dict[str, Any]]:
        mounts: list[dict[str, Any]] = [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
            {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]},
            {"destination": "/sys/fs/cgroup", "type": "cgroup", "source": "cgroup", "options": ["ro"]},
        ]
        writable = [it["mountPath"] for it in self.container["volumeMounts"] if not it.get("readOnly")]
        for path, source in {"/usr": Path("/usr"), **inputs.mounts}.items():
            options = ["bind", "rw" if path in writable else "ro"]
            mounts.append({"destination": path, "type": "bind", "source": str(source), "options": options})
        return mounts

    def linux_config(self) -> dict[str, Any]:
        limits = self.container["resources"]["limits"]
        quota = int(limits["cpu"]) * CPU_PERIOD_US if "cpu" in limits else -1
        namespaces = [{"type": kind} for kind in ["pid", "ipc", "uts", "mount", "cgroup"]]
        return {
            "namespaces": [*namespaces, {"type": "network", "path": str(self.network)}],
            "seccomp": seccomp_filter(self.spec["securityContext"]["seccompProfile"]),
            "resources": {
                "cpu": {"period": CPU_PERIOD_US, "quota": quota},
                "memory": {"limit": int(limits["memory"].removesuffix("Gi")) << 30},
            },
        }

    def passes(self, probe: str) -> bool:
        if check := self.container[probe].get("exec"):
            return attempt(*self.runc, "exec", self.uid, *check["command"]).returncode == 0
        request = self.container[probe]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        return get(ports[request["port"]], request["path"], self.ip) is not None

    def execute(self, *command: str) -> str:
        return run(*self.runc, "exec", self.uid, *command)

    def remove(self) -> None:
        try:
            if self.process:
                # runc forwards the signal.
                self.process.terminate()
                self.exit_codes.append(self.process.wait(STOP_SECONDS))
        except subprocess.TimeoutExpired:
            print(f"{self.name} ignored SIGTERM")
        finally:
            attempt(*self.runc, "delete", "--force", self.uid)
            self.sandbox.kill()
            self.sandbox.wait()

"""A release of the Helm chart, operated with the commands of its pages."""

import base64
import json
import re
import shlex
from pathlib import Path

from certificates import Certificate
from containers import Pod
from kubelet import Kubelet
from processes import run, wait_for, with_mounts
from support import INSTALLED

CHART = Path(__file__).parents[3] / "tuning" / "chart"
HELM = INSTALLED / "helm" / "bin" / "helm"
NAMESPACE = "store"


def earlier_chart(commit: str, directory: Path) -> Path:
    archive = directory / "chart.tar"
    run("git", "-C", CHART.parents[1], "archive", f"--output={archive}", commit, "tuning/chart")
    run("tar", "--extract", f"--file={archive}", f"--directory={directory}")
    return directory / "tuning" / "chart"


def readme_commands(heading: str) -> list[str]:
    pages = "".join(page.read_text() for page in CHART.glob("*.md"))
    _, rest = re.split(rf"(?m)^(?:##|# Helm chart:) {heading}\n", pages)
    section = rest.split("\n#")[0]
    commands = [line[2:] for line in section.replace("\\\n", "").splitlines() if line.startswith("$ ")]
    assert commands, f"the section {heading} has no commands"
    return commands


class Release:
    def __init__(self, kubelet: Kubelet) -> None:
        self.kubelet = kubelet

    def run(self, line: str) -> str:
        """Runs helm or kubectl in the directory of the case."""
        api = self.kubelet.api
        source, _, line = line.rpartition(" | ")
        words = shlex.split(line)
        prefix = ["env", f"--chdir={api.directory}", f"HOME={api.directory}"]
        match [str(CHART) if word == "tuning/chart" else word for word in words]:
            case ["kubectl", "-n", _, "exec", "deploy/distribkv-archive", "--", *command]:
                return self.archiver().execute(*command)
            case ["kubectl", "-n", _, "exec", pod, "--", *command]:
                return self.kubelet.pods[pod].execute(*command)
            case ["kubectl", "-n", _, "exec", "-i", pod, "--", "sh"]:
                return self.kubelet.pods[pod].execute("sh", "-c", 'printf %s "$0" | sh', self.run(source))
            case ["kubectl", *arguments]:
                return run(*prefix, *api.kubectl_command(*arguments))
            case ["helm", *arguments]:
                return run(*prefix, HELM, f"--kubeconfig={api.kubeconfig}", *arguments)
        raise ValueError(f"neither helm nor kubectl: {line}")

    def follow(self, heading: str) -> None:
        for line in readme_commands(heading):
            names = line.partition(" delete pod ")[2].split()
            deleted = [self.kubelet.pods[name] for name in names]
            self.run(line)
            self.wait_for_successors(deleted)

    def wait_for_successors(self, old: list[Pod]) -> None:
        """Unlike with a real kubelet, `kubectl delete` returns while their containers still run."""
        wait_for("new pods", lambda: all(self.kubelet.pods.get(pod.name, pod) is not pod for pod in old))

    def install(self, values: str) -> None:
        """Runs only the first command of the installation, so the state stays `new`."""
        small = "profile=dev,resources.limits.cpu=1"
        self.run(f"{readme_commands('Install')[0]} --set {small},{values}")

    def upgrade(self, values: str) -> None:
        self.run(f"helm -n {NAMESPACE} upgrade distribkv tuning/chart --reuse-values --set {values}")

    def pod(self, index: int) -> Pod:
        return wait_for(f"pod {index}", lambda: self.kubelet.pods.get(f"distribkv-{index}"))

    def archiver(self) -> Pod:
        (pod,) = [pod for pod in list(self.kubelet.pods.values()) if "-archive-" in pod.name]
        return pod

    def ready_pod(self, index: int) -> Pod:
        wait_for(f"the readiness of pod {index}", lambda: self.pod(index).passes("readinessProbe"))
        return self.pod(index)

    def delete_pods(self, *indexes: int) -> None:
        """Returns when the successors exist."""
        old = [self.pod(index) for index in indexes]
        self.run(f"kubectl -n {NAMESPACE} delete pod {' '.join(pod.name for pod in old)}")
        self.wait_for_successors(old)

    def lose_volumes(self, *indexes: int) -> None:
        for index in indexes:
            self.run(f"kubectl -n {NAMESPACE} delete pvc data-distribkv-{index}")
        self.delete_pods(*indexes)

    def certificate(self, secret: str) -> Certificate:
        api = self.kubelet.api
        directory = api.directory / secret
        directory.mkdir(exist_ok=True)
        for name, content in api.read("secret", secret, f"--namespace={NAMESPACE}")["data"].items():
            (directory / name).write_bytes(base64.b64decode(content))
        return Certificate(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")

    def beside(self, *command: str) -> list[str]:
        """The command line for a program outside of the pods, which resolves their names."""
        return with_mounts({"/etc/hosts": self.kubelet.hosts}, *command)

    def members(self) -> dict[str, str]:
        """The state of each member."""
        lines = self.pod(0).execute("kvctl", "member", "list", "--output=json").splitlines()
        return {member["name"]: member["state"] for member in map(json.loads, lines)}

"""A control plane without nodes: kube-apiserver and kube-controller-manager."""

import http.client
import json
import secrets
import ssl
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from processes import Process, attempt, run
from support import CONDA_BIN

# The controller manager exits if it cannot renew its lease within the deadline, by default 10 s.
LEADER_ELECTION = ["--leader-elect-lease-duration=5m", "--leader-elect-renew-deadline=4m"]


class ApiServer(Process):
    def __init__(self, directory: Path, etcd_urls: list[str]) -> None:
        super().__init__("apiserver", directory)
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        key, tokens, token = directory / "accounts.key", directory / "tokens.csv", secrets.token_hex()
        run("openssl", "genrsa", "-out", key, "2048")
        tokens.write_text(f"{token},admin,admin,system:masters\n")
        self.write_kubeconfig(token)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.command = [str(CONDA_BIN / "kube-apiserver"), f"--etcd-servers={','.join(etcd_urls)}"]
        self.command += ["--bind-address=127.0.0.1", f"--secure-port={self.port}", f"--cert-dir={directory}"]
        self.command += ["--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"]
        self.command += [f"--token-auth-file={tokens}", "--authorization-mode=RBAC"]
        self.command += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
        self.command += ["--service-account-issuer=https://127.0.0.1"]
        self.command += ["--service-cluster-ip-range=10.96.0.0/16"]
        # Without this flag, a stop waits a minute for the watches of clients.
        self.command += ["--shutdown-send-retry-after"]

    def write_kubeconfig(self, token: str) -> None:
        cluster = {"server": f"https://{self.address}", "certificate-authority": "apiserver.crt"}
        config = {
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin"}}],
            "current-context": "local",
        }
        self.kubeconfig.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))

    def kubectl_command(self, *arguments: str) -> list[str]:
        files = [f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.directory / 'cache'}"]
        return [str(CONDA_BIN / "kubectl"), *files, "--request-timeout=60s", *arguments]

    def kubectl(self, *arguments: str) -> str:
        return run(*self.kubectl_command(*arguments))

    def read(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def call(self, verb: str, path: str, body: object = None) -> None:
        """Makes one attempt, which has to succeed."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.directory / "apiserver.crt")
        with closing(http.client.HTTPSConnection(self.address, timeout=60, context=tls)) as connection:
            connection.request(verb, path, json.dumps(body) if body else None, self.headers)
            answer = connection.getresponse()
            text = answer.read().decode()
            assert answer.status < 300, f"{verb} {path}: {text}"

    def is_ready(self) -> bool:
        time.sleep(0.5)
        return attempt(*self.kubectl_command("get", "--raw=/readyz")).returncode == 0


class ControllerManager(Process):
    def __init__(self, directory: Path, api: ApiServer) -> None:
        super().__init__("controller-manager", directory)
        self.command = [str(CONDA_BIN / "kube-controller-manager"), f"--kubeconfig={api.kubeconfig}"]
        self.command += ["--secure-port=0", f"--flex-volume-plugin-dir={directory / 'plugins'}"]
        self.command += ["--leader-elect", *LEADER_ELECTION]

    def launch_with_accounts(self) -> None:
        """Each controller calls the API server as a user of its own, as with kubeadm."""
        self.command.append("--use-service-account-credentials")
        self.launch()

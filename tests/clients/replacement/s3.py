"""SeaweedFS as an S3 server on loopback, and the programs that use it."""

import http.client
import json
import os
import random
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from gateway import Gateway
from processes import COMMAND_SECONDS, Process, run, wait_for
from support import DEBIAN, INSTALLED

WEED = shutil.which("weed") or str(INSTALLED / "seaweedfs" / "bin" / "weed")
BUCKET = "s3://backups"
# These ports are free in the network namespace of the run. They vary, because they name sockets in /tmp.
PORTS = dict(zip(["master", "volume", "filer", "s3"], random.sample(range(4000, 6000), 4), strict=True))
GRPC_PORT_OFFSET = 10_000
RIGHTS = {"archiver": ["Read", "List", "Write"], "reader": ["Read", "List"], "writer": ["Write"]}
# Every key and token starts with this, also a wrong one.
SECRET = "confidential"
# The bit of a folder in the mode of the filer's entries.
FOLDER = 1 << 31


def new_key(path: Path) -> Path:
    run(DEBIAN / "usr/bin/age-keygen", "-o", path)
    return path


class S3(Process):
    """Has one bucket. Cases read and change its objects through the filer, which needs no signature."""

    def __init__(self, directory: Path) -> None:
        super().__init__("s3", directory, "/healthz")
        self.port = PORTS["s3"]
        self.password = SECRET + secrets.token_hex(8)
        identities = []
        for user, actions in RIGHTS.items():
            keys = {"accessKey": SECRET + user, "secretKey": self.password}
            identities.append({"name": user, "actions": actions, "credentials": [keys]})
        data = directory / "s3"
        data.mkdir()
        (data / "users.json").write_text(json.dumps({"identities": identities}))
        self.environment = {"PATH": os.environ["PATH"]}
        self.command = ["env", f"--chdir={data}", WEED, "-logtostderr", "server", "-dir=.", "-s3"]
        self.command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        self.command += [f"-{part}.port={port}" for part, port in PORTS.items()]
        self.command += ["-s3.config=users.json", "-s3.port.iceberg=0", "-master.peers=none"]
        self.command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
        self.command += ["-volume.max=100", "-volume.preStopSeconds=0", "-volume.minFreeSpace=0"]

    def is_ready(self) -> bool:
        """The write creates the bucket."""
        with suppress(OSError):
            return super().is_ready() and bool(self.call("PUT", f"{BUCKET}/ready", b"ready"))
        return False

    def stop(self) -> None:
        if self.process:
            self.kill()
            for part, port in PORTS.items():
                Path(f"/tmp/seaweedfs-{part}-grpc-{port + GRPC_PORT_OFFSET}.sock").unlink(missing_ok=True)

    def variables(self, user: str = "archiver") -> dict[str, str]:
        return {
            "AWS_ACCESS_KEY_ID": SECRET + user,
            "AWS_SECRET_ACCESS_KEY": self.password,
            "AWS_REGION": "eu-central-1",
            "AWS_ENDPOINT_URL": f"http://{self.address}",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def call(self, verb: str, url: str, body: bytes | None = None) -> bytes:
        with closing(http.client.HTTPConnection(self.host, PORTS["filer"], timeout=COMMAND_SECONDS)) as filer:
            filer.request(verb, url.replace("s3://", "/buckets/"), body, {"Accept": "application/json"})
            answer = filer.getresponse()
            if answer.status >= 300:
                raise OSError(f"{verb} {url}: {answer.status} {answer.read()!r}")
            return answer.read()

    def objects(self, url: str) -> list[str]:
        """Returns the URLs of all objects below a folder."""
        found: list[str] = []
        for entry in json.loads(self.call("GET", f"{url}/?limit=100000"))["Entries"] or []:
            child = entry["FullPath"].replace("/buckets/", "s3://")
            found += self.objects(child) if entry["Mode"] & FOLDER else [child]
        return sorted(found)


class Shell:
    """Runs kvctl and kvserver without the caller's variables, and checks all their output for secrets."""

    def __init__(self, kvserver: Path, s3: S3, endpoints: list[str], directory: Path) -> None:
        self.directory = directory
        self.variables = s3.variables() | {"KVCTL_ENDPOINTS": ",".join(endpoints), "TMPDIR": str(directory)}
        self.variables["PATH"] = f"{kvserver.resolve().parent}:{os.environ['PATH']}"

    def run(self, *command: str | Path, code: int = 0) -> str:
        """Returns standard output, followed by standard error unless the expected exit code is 0."""
        done = subprocess.run(
            command, env=self.variables, capture_output=True, timeout=COMMAND_SECONDS, check=False
        )
        output = (done.stdout + done.stderr).decode(errors="replace")
        assert SECRET not in output, output
        assert done.returncode == code, f"{' '.join(map(str, command))}: code {done.returncode}\n{output}"
        return output if code else done.stdout.decode(errors="replace")

    def kvctl(self, *arguments: str, code: int = 0) -> str:
        return self.run("kvctl", "--timeout=60s", *arguments, code=code)

    def rows(self, url: str) -> list[Any]:
        return [json.loads(line) for line in self.kvctl("archive", "list", url, "--output=json").splitlines()]

    @contextmanager
    def archiver(self, url: str, *flags: str) -> Iterator[Archiver]:
        with Archiver(self, url, *flags) as archiver:
            archiver.start()
            yield archiver
        log = archiver.log.read_text()
        # On an overloaded host, the stop may not confirm the last writes in time.
        assert archiver.process and archiver.process.returncode in (0, 3) and SECRET not in log, log


class Archiver(Process):
    """`port` is the metrics port."""

    ready_line = "stored a snapshot"

    def __init__(self, shell: Shell, url: str, *flags: str) -> None:
        super().__init__("archiver", shell.directory)
        self.shell, self.url, self.environment = shell, url, shell.variables
        self.command = ["kvctl", "archive", "run", url, "--interval=500ms", *flags]
        self.command += [f"--listen-metrics={self.address}"]

    def wait_for_line(self, text: str) -> None:
        self.wait_for_log(text)
        assert self.is_running(), self.log.read_text()

    def checkpoint(self, gateway: Gateway, keyspace: str = "etcd") -> str:
        """Returns a restorable time after all earlier writes. It changes the key `tick`."""
        return self.wait_for_uploads([keyspace], lambda: gateway.call("kv/put", key=b"tick"))

    def wait_for_uploads(self, keyspaces: list[str], tick: Callable[[], object] = lambda: None) -> str:
        """Returns a time after all earlier writes, to which all these keyspaces can be restored."""

        def common_end() -> str:
            assert self.is_running(), self.output()
            tick()
            spans = [row for row in self.shell.rows(self.url) if row["kind"] == "span"]
            ends = {span["keyspace"]: span["to"] for span in sorted(spans, key=lambda span: span["to"])}
            return str(min(ends.get(name, "") for name in keyspaces))

        now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        # The revision of the first later time may have been read before this call.
        first = wait_for(f"an upload after {now}", common_end, lambda end: end > now)
        return wait_for(f"an upload after {first}", common_end, lambda end: end > first)

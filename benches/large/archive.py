#!/usr/bin/env python3
"""Measures `kvctl archive run` under the Kubernetes load, and restores from its archive.

Each round has a phase without the archiver, and then follows a new archive up to its first routine snapshot.
Phases are about as long as that snapshot, so that they meet as many merges. The case `large` has one node, and
neither routine snapshots nor restores.
"""

import argparse
import http.client
import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from statistics import median

from cluster import STOP_SECONDS_MAX, WAIT_SECONDS_MAX, BenchmarkError, Cluster, Json, process_use
from keyspaces import cpu_s, mib_of
from main import positive, running

# The nodes and the gigabytes of each case.
CASES = {"default": (3, 1.0), "large": (1, 10.0)}
KEYS_PER_GB = 250_000
METRICS_PORT_OFFSET = 3
S3_PORT_OFFSET = 4
SAMPLE_SECONDS = 0.25
SAMPLES_PER_LIST = 20
COMPACT_SECONDS = 20


def request(port: int, verb: str, path: str, body: bytes | None = None) -> str | None:
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request(verb, path, body)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status < 300 else None
    return None


def stolen_s() -> float:
    """The CPU time that the hypervisor has withheld. A p99 means little while it grows."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK")


def run(command: list[str], variables: dict[str, str] | None = None) -> str:
    done = subprocess.run(
        command, env=variables, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False
    )
    if done.returncode != 0:
        raise BenchmarkError(f"{' '.join(command)} exited with {done.returncode}:\n{done.stderr}")
    return done.stdout


@contextmanager
def seaweedfs(weed: Path, cluster: Cluster) -> Iterator[dict[str, str]]:
    """Serves the bucket `bench` on loopback, and yields the variables of its clients."""
    parts = [f"{part}.port{api}" for part in ("master", "volume", "filer", "s3") for api in ("", ".grpc")]
    ports = {part: port for port, part in enumerate(parts, cluster.ports[0] + S3_PORT_OFFSET)}
    for port in ports.values():
        # Another server would get the requests.
        socket.create_server(("127.0.0.1", port)).close()
    keys = {"AWS_ACCESS_KEY_ID": secrets.token_hex(8), "AWS_SECRET_ACCESS_KEY": secrets.token_hex()}
    command = [str(weed.resolve()), "-logtostderr", "server", "-dir=.", "-s3", "-s3.port.iceberg=0"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none"]
    command += ["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock", "-volume.max=100"]
    command += [f"-{part}={port}" for part, port in ports.items()]
    with subprocess.Popen(command, cwd=cluster.data, env=keys, stdout=cluster.log, stderr=cluster.log) as s3:

        def is_ready() -> bool:
            if s3.poll() is not None:
                raise BenchmarkError(f"{weed} exited with {s3.returncode}")
            is_up = request(ports["s3.port"], "GET", "/healthz") is not None
            return is_up and bool(request(ports["filer.port"], "PUT", "/buckets/bench/ready", b"ready"))

        try:
            cluster.wait_until("S3 is ready", is_ready, 0.5)
            endpoint = f"http://127.0.0.1:{ports['s3.port']}"
            yield {**keys, "AWS_ENDPOINT_URL": endpoint, "AWS_EC2_METADATA_DISABLED": "true"}
        finally:
            s3.kill()
            for part, port in ports.items():
                Path(f"/tmp/seaweedfs-{part.replace('.port.', '-')}-{port}.sock").unlink(missing_ok=True)


@dataclass
class Archiver:
    kvctl: str
    cluster: Cluster
    url: str
    variables: dict[str, str]
    process: "subprocess.Popen[bytes] | None" = None
    # Of all its processes.
    peak_mib: float = 0

    @property
    def port(self) -> int:
        return self.cluster.ports[0] + METRICS_PORT_OFFSET

    def start(self, *flags: str) -> None:
        self.stop()
        command = [self.kvctl, f"--endpoints={','.join(self.cluster.addresses)}", "archive", "run", self.url]
        command += [f"--listen-metrics=127.0.0.1:{self.port}", *flags]
        self.process = subprocess.Popen(command, env=self.variables, stderr=self.cluster.log)
        self.cluster.wait_until("the archiver runs", lambda: bool(self.sample()))

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_SECONDS_MAX)
            self.process.kill()
            self.process.wait()
        self.process = None

    def sample(self) -> dict[str, float]:
        """Its metrics and the use of its process; empty if it does not serve."""
        if not self.process:
            return {}
        if self.process.poll() is not None:
            raise BenchmarkError(f"the archiver exited with {self.process.returncode}")
        self.peak_mib = max(self.peak_mib, mib_of(self.process.pid, "status", "VmHWM"))
        found = re.findall(r"\ndistribkv_archive_(\w+) (.+)", request(self.port, "GET", "/metrics") or "")
        return {name: float(value) for name, value in found} | process_use(self.process.pid) if found else {}

    def listed_end(self) -> float:
        """The time of the newest point in `archive list`."""
        rows = run([self.kvctl, "archive", "list", self.url, "--output=json"], self.variables).splitlines()
        if len(rows) != 1:
            raise BenchmarkError(f"the archive has a gap: {rows}")
        return datetime.fromisoformat(json.loads(rows[0])["to"]).timestamp()


@dataclass
class Bench:
    options: argparse.Namespace
    cluster: Cluster
    archiver: Archiver
    keys: int
    # The p99 in ms and the nodes' CPU time for a call in µs, by the name of the phase.
    results: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    # The ages of the newest point from the first snapshot on.
    ages: list[float] = field(default_factory=list)
    # The same from `archive list`, each with the metric just before it.
    listed_ages: list[tuple[float, float]] = field(default_factory=list)

    def loadgen(self, flags: str) -> list[str]:
        flags += f" --target etcd --workload kubernetes --keys {self.keys} --output json --report-interval 7d"
        flags += f" --compact-interval {COMPACT_SECONDS}s"
        flags += f" --endpoints {','.join(self.cluster.addresses)}"
        return [str(self.options.programs / "loadgen"), *flags.split()]

    def observe(self, is_done: Callable[[Json], bool], has_point: bool) -> None:
        def step() -> bool:
            sample = self.archiver.sample()
            if sample and has_point:
                self.ages.append(sample["restorable_age_seconds"])
                if len(self.ages) % SAMPLES_PER_LIST == 1:
                    self.listed_ages.append((time.time() - self.archiver.listed_end(), self.ages[-1]))
            return is_done(sample)

        self.cluster.wait_until("the phase ends", step, SAMPLE_SECONDS)

    def phase(self, name: str, is_snapshot: bool = False) -> None:
        """Runs the updates for --seconds, or for as long as one snapshot takes."""
        command = self.loadgen(f"--phases update --duration 7d --rate {self.options.rate}")
        has_point, earlier_ages = self.archiver.process is not None, len(self.ages)
        with running(command, subprocess.PIPE, subprocess.PIPE) as load:
            if "update: started\n" not in (load.stderr or []):
                raise BenchmarkError(f"the load did not start: {' '.join(command)}")
            began, nodes_cpu_s = time.monotonic(), -cpu_s([self.cluster])
            if is_snapshot:
                # After an earlier snapshot, this one has the pace of a routine one.
                self.archiver.start("--snapshot-now")
            first, stolen = self.archiver.sample(), stolen_s()
            if is_snapshot:
                self.observe(lambda sample: bool(sample.get("snapshots_total")), has_point)
            else:
                self.observe(lambda _: time.monotonic() - began >= self.options.seconds, has_point)
            seconds, last = time.monotonic() - began, self.archiver.sample()
            nodes_cpu_s += cpu_s([self.cluster])
            load.terminate()
            output, errors = load.communicate(timeout=WAIT_SECONDS_MAX)
        if load.returncode != 0:
            raise BenchmarkError(f"loadgen exited with {load.returncode}:\n{errors}")
        calls = json.loads(output)["phases"][0]["calls"]
        count = calls["operations"]
        p99_ms, cpu_us = calls["latency_us"]["p99"] / 1e3, nodes_cpu_s * 1e6 / count
        self.results.setdefault(name, []).append((p99_ms, cpu_us))
        line = f"{name}: {seconds:.1f} s, {count / seconds:.0f}/s, {calls['errors']} failed"
        line += f", p99 {p99_ms:.1f} ms, all nodes {cpu_us:.0f} µs a call"
        line += f", {(stolen_s() - stolen) / seconds:.0%} of a core stolen"
        if last:
            used = last["cpu_s"] - first["cpu_s"]
            line += f"; archiver {used * 1e6 / count:.0f} µs a call, {used / seconds:.1%} of a core"
            line += f", peak so far {self.archiver.peak_mib:.0f} MiB, {last['snapshots_total']:.0f} snapshots"
        report(line + (f", highest age {max(self.ages[earlier_ages:]):.1f} s" if has_point else ""))

    def compare(self) -> None:
        parent = self.archiver.url
        for number in range(self.options.rounds):
            self.archiver.stop()
            if number > 0 and not self.options.weed:
                shutil.rmtree(self.archiver.url)
            self.archiver.url = f"{parent}/{number}"
            self.phase("without")
            self.phase("first snapshot", is_snapshot=True)
            self.phase("events only")
            if self.options.case != "large":
                # A snapshot is due about now, and its pace follows from the time since the last one.
                self.phase("events only")
                self.phase("routine snapshot", is_snapshot=True)
        self.archiver.stop()
        self.phase("without")
        medians = {name: [*map(median, zip(*runs, strict=True))] for name, runs in self.results.items()}
        for name in sorted(medians.keys() - {"settling", "without"}):
            p99, cpu = (own / base for own, base in zip(medians[name], medians["without"], strict=True))
            report(f"{name} / without, medians: p99 {p99:.2f}, the nodes' CPU for a call {cpu:.2f}")

    def snapshots(self) -> list[tuple[int, int]]:
        """The revision and the bytes of each one."""
        log = Path(self.cluster.log.name).read_text()
        found = re.findall(r"stored a snapshot of revision (\d+), (\d+)", log)
        return [(int(revision), int(size)) for revision, size in found]

    def restore_s(self, revision: int) -> float:
        data = self.cluster.data / "restored"
        command = [self.cluster.program, "restore", f"--from={self.archiver.url}", f"--data-dir={data}"]
        began = time.monotonic()
        run([*command, f"--to-revision={revision}", *self.cluster.flags(0)], self.archiver.variables)
        seconds = time.monotonic() - began
        shutil.rmtree(data)
        return seconds

    def restores(self) -> None:
        """An update has the size of an object, so the volumes are equal at one event for each key."""
        *_, (first, _), (second, _) = self.snapshots()
        events = min(self.keys, second - 1 - first)
        # Only the first round may have to read the archive from the disk.
        for _ in range(2):
            alone, both = self.restore_s(first), self.restore_s(first + events)
            report(
                f"restore: the snapshot {alone:.1f} s, with events of {events / self.keys:.0%} of its volume "
                f"{both:.1f} s, ratio {both / alone:.2f}"
            )

    def measure(self) -> None:
        run(self.loadgen("--phases create"))
        report(f"created {self.keys} objects of 4 KiB; the archive is {self.archiver.url}")
        self.phase("settling")
        self.compare()
        report(f"the snapshot has {self.snapshots()[0][1] / 1e9:.2f} GB")
        excess = max(0, *(listed - metric for listed, metric in self.listed_ages))
        report(f"highest age: {max(self.ages):.1f} s; `archive list` was at most {excess:.1f} s behind it")
        report(f"the archiver's peak RSS: {self.archiver.peak_mib:.0f} MiB")
        for node in list(self.cluster.processes):
            self.cluster.stop(node, signal.SIGKILL)
            self.cluster.wipe(node)
        if self.options.case != "large":
            self.restores()


def report(line: str) -> None:
    print(line, flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--programs", type=Path, required=True, help="the directory with kvserver, kvctl and loadgen")
    add("--dir", type=Path, required=True, help="parent of the data and the archive; keeps archive.log")
    add("--archive-dir", type=Path, help="parent of the archive, on another disk (default: beside the data)")
    add("--case", choices=CASES, default="default")
    add("--weed", type=Path, help="archives to S3, with this program of SeaweedFS (default: to a directory)")
    add("--gigabytes", type=positive, help="size of the objects (default: 1, or 10 with --case large)")
    add("--rate", type=int, default=2000, help="updates a second (default: 2000)")
    add("--seconds", type=positive, default=55.0, help="length of a phase (default: 55)")
    add("--rounds", type=int, default=3, help="number of archives (default: 3)")
    add("--base-port", type=int, default=21001, help="first of 12 ports (default: 21001)")
    options = parser.parse_args()
    if min(options.rate, options.rounds) < 1:
        parser.error("--rate and --rounds must be at least 1")
    return options


def main() -> None:
    options = parse_options()
    # Unwind, so that the servers end and their data is removed.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    nodes, gigabytes = CASES[options.case]
    options.programs = options.programs.resolve()
    options.dir.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="archive-", dir=options.dir)))
        log = stack.enter_context((options.dir / "archive.log").open("wb"))
        ports = [options.base_port + node for node in range(nodes)]
        cluster = Cluster(str(options.programs / "kvserver"), False, ports, data, log, None, [])
        try:
            stack.enter_context(cluster.started())
            variables = stack.enter_context(seaweedfs(options.weed, cluster)) if options.weed else {}
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=options.archive_dir or data))
            url = "s3://bench/archive" if options.weed else directory
            archiver = Archiver(str(options.programs / "kvctl"), cluster, url, variables)
            stack.callback(archiver.stop)
            Bench(options, cluster, archiver, round((options.gigabytes or gigabytes) * KEYS_PER_GB)).measure()
        except (BenchmarkError, OSError) as error:
            sys.exit(f"{error}; see {log.name}")


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Measures many etcd keyspaces on a cluster of three nodes."""

import argparse
import base64
import http.client
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from cluster import BenchmarkError, Cluster, Json, process_use

NODES = 3
MEMORY_BYTES = 1 << 30
WRITES = "--workload put --keys 100000 --value-size 4096 --in-flight 96"
BUSY = {
    "writes": WRITES,
    "lists": "--workload scan --keys 10000 --scan-length 500 --in-flight 32",
    "watches": "--workload put --keys 10000 --value-size 1024 --in-flight 16 --watchers 500",
}
LIGHT = "--workload put --keys 100 --value-size 100 --rate 100"
TENANT = "--workload put --keys 1000 --value-size 4096 --rate 10 --watchers 50"


def report_of(load: "subprocess.Popen[bytes]") -> Json:
    output = load.communicate()[0]
    if not output:
        raise BenchmarkError(f"{load.args!r} exited with {load.returncode}")
    return dict(json.loads(output))


def mib_of(pid: int, file: str, name: str) -> float:
    return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"{name}:")[2].split()[0]) / 1024


def pids_of(clusters: list[Cluster]) -> list[int]:
    return [process.pid for cluster in clusters for process in cluster.processes.values()]


def cpu_s(clusters: list[Cluster]) -> float:
    return sum(process_use(pid)["cpu_s"] for pid in pids_of(clusters))


def node_use(clusters: list[Cluster], seconds: int) -> tuple[float, float]:
    """The share of a core and the MiB of one node of each cluster. A shared program counts once."""
    before = cpu_s(clusters)
    time.sleep(seconds)
    share = (cpu_s(clusters) - before) / seconds
    return share / NODES, sum(mib_of(pid, "smaps_rollup", "Pss") for pid in pids_of(clusters)) / NODES


def timed_put(port: int) -> float:
    """The seconds of a put on a new connection; infinite if it fails."""
    began, text = time.monotonic(), base64.b64encode(os.urandom(48)).decode()
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        connection.request("POST", "/v3/kv/put", json.dumps({"key": text, "value": text}))
        if connection.getresponse().status == http.HTTPStatus.OK:
            return time.monotonic() - began
    return float("inf")


@dataclass
class Bench:
    programs: Path
    etcd: str
    directory: str
    port: int
    seconds: int
    count: int

    @contextmanager
    def cluster(self, flags: str = "", number: int = 0, is_etcd: bool = False) -> Iterator[Cluster]:
        ports = [self.port + 20 * number + node for node in range(NODES)]
        program = self.etcd if is_etcd else str(self.programs / "kvserver")
        # etcd gets its default settings.
        own = (
            "--memory-mlock=false --quota-backend-bytes=0" if is_etcd else "--keyspace-port-offset={node}000"
        )
        with tempfile.TemporaryDirectory(dir=self.directory) as data, Path(data, "log").open("wb") as log:
            cluster = Cluster(program, is_etcd, ports, Path(data), log, None, f"{own} {flags}".split())
            with cluster.started():
                yield cluster

    def ports(self, keyspace: int) -> list[int]:
        return [self.port + 1000 * (node + 1) + keyspace for node in range(NODES)]

    def create(self, count: int) -> list[float]:
        """Creates keyspaces. Returns the seconds from the start of kvctl until each one's first write."""
        times = []
        for keyspace in range(count):
            began, port = time.monotonic(), self.ports(keyspace)[0]
            flags = f"--endpoints=127.0.0.1:{self.port} keyspace create tenant-{keyspace} --port {port}"
            ran = subprocess.run([self.programs / "kvctl", *flags.split()], check=False, capture_output=True)
            if ran.returncode != 0:
                raise BenchmarkError(ran.stderr.decode())
            times.append(time.monotonic() - began + timed_put(port))
        return times

    def start(self, ports: list[int], flags: str, seconds: int = 0) -> "subprocess.Popen[bytes]":
        endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
        flags += f" --warmup 0 --duration {seconds}s" if seconds else ""
        command = [
            str(self.programs / "loadgen"),
            f"--endpoints={endpoints}",
            "--target=etcd",
            "--output=json",
        ]
        return subprocess.Popen([*command, *flags.split()], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)

    def many(self) -> Iterator[str]:
        """1,000 keyspaces: their creation, their idle cost, and a saturated one among them."""
        with self.cluster(f"--memory-bytes={MEMORY_BYTES}") as cluster:
            without = node_use([cluster], 5)
            times = self.create(1000)
            yield f"first write after {median(times) * 1000:.0f} ms, at most {max(times) * 1000:.0f} ms"
            # Their first flushes are no idle work.
            time.sleep(self.seconds)
            share, mib = node_use([cluster], 10)
            yield f"idle: {share - without[0]:.1%} of a core and {mib - without[1]:.0f} MiB more on a node"
            before, puts = cpu_s([cluster]), []
            with self.start(self.ports(0), WRITES, self.seconds) as load, ThreadPoolExecutor(256) as pool:
                for number in range(self.seconds * 100):
                    puts.append(pool.submit(timed_put, self.ports(1 + number % 999)[0]))
                    time.sleep(0.01)
                busy = report_of(load)
            peak = max(mib_of(pid, "status", "VmHWM") for pid in pids_of([cluster]))
            yield (
                f"saturated: {self.rate(busy, cpu_s([cluster]) - before)}, "
                f"longest {busy['latency_us']['max'] / 1000:.0f} ms, "
                f"of the others {max(put.result() for put in puts) * 1000:.0f} ms, peak {peak:.0f} MiB"
            )

    @staticmethod
    def rate(report: Json, cpu_seconds: float) -> str:
        cpu_us = cpu_seconds * 1e6 / NODES / max(report["operations"], 1)
        return f"{report['throughput_per_s']:.0f}/s, {cpu_us:.0f} µs of CPU, {report['errors']} failed"

    def serve_tenants(self, clusters: list[Cluster], tenants: list[list[int]]) -> str:
        loads = [self.start(ports, TENANT, self.seconds + 5) for ports in tenants]
        time.sleep(5)
        share, mib = node_use(clusters, self.seconds)
        reports = [report_of(load) for load in loads]
        rate, failed = (sum(report[name] for report in reports) for name in ("throughput_per_s", "errors"))
        p99 = median(report["latency_us"]["p99"] for report in reports) / 1000
        return f"{share:.1%} of a core, {mib:.0f} MiB, {rate:.0f}/s, {failed} failed, p99 {p99:.1f} ms"

    def tenants(self) -> Iterator[str]:
        """Tenants with light writes and watchers, against an etcd cluster for each."""
        with self.cluster() as cluster:
            self.create(self.count)
            yield "distribKV: " + self.serve_tenants([cluster], [self.ports(it) for it in range(self.count)])
        with ExitStack() as stack:
            clusters = [stack.enter_context(self.cluster("", it, is_etcd=True)) for it in range(self.count)]
            yield "etcd: " + self.serve_tenants(clusters, [cluster.ports for cluster in clusters])

    def neighbour(self) -> Iterator[str]:
        """A light keyspace beside a busy one. A second cluster shows what sharing the host alone costs."""
        with self.cluster("--cores=1") as cluster, self.cluster("--cores=1", 1) as other:
            self.create(2)
            seconds = self.seconds // 4

            def latency() -> str:
                loads = [self.start(ports, LIGHT, seconds) for ports in (self.ports(1), other.ports)]
                own, apart = (report_of(load)["latency_us"]["p99"] / 1000 for load in loads)
                return f"p99 {own:.1f} ms, on another cluster {apart:.1f} ms"

            report_of(self.start(self.ports(0), "--load --keys 10000 --value-size 4096"))
            yield f"alone: {latency()}"
            for name, flags in BUSY.items():
                before = cpu_s([cluster])
                with self.start(self.ports(0), flags, seconds + 1) as load:
                    time.sleep(1)
                    light, busy = latency(), report_of(load)
                yield f"{name}: {light}; busy: {self.rate(busy, cpu_s([cluster]) - before)}"

    def cores(self) -> Iterator[str]:
        """The CPU time of each busy thread of a node, with two saturated keyspaces."""
        with self.cluster("--cores=2") as cluster:
            self.create(2)
            loads = [self.start(self.ports(keyspace), WRITES, self.seconds // 2) for keyspace in range(2)]
            yield " and ".join(f"{report_of(load)['throughput_per_s']:.0f}/s" for load in loads)
            for node, pid in enumerate(pids_of([cluster])):
                tasks = sorted(Path(f"/proc/{pid}/task").iterdir())
                times = [(task, int((task / "schedstat").read_text().split()[0]) / 1e9) for task in tasks]
                busy = [
                    f"{(task / 'comm').read_text().strip()} {cpu:.1f} s" for task, cpu in times if cpu > 0.5
                ]
                yield f"node {node + 1}: {', '.join(busy)}"


def main() -> None:
    cases = {case.__name__: case for case in (Bench.many, Bench.tenants, Bench.neighbour, Bench.cores)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--programs", type=Path, default="target/release", help="has kvserver, kvctl and loadgen"
    )
    parser.add_argument("--etcd", default="etcd")
    parser.add_argument("--case", action="append", choices=cases, help="default: all")
    parser.add_argument("--dir", default=".", help="where the temporary data directories are created")
    parser.add_argument("--base-port", type=int, default=12000, help="the first of 4,000 ports")
    parser.add_argument("--seconds", type=int, default=60, help="the length of a case's load")
    parser.add_argument("--tenants", type=int, default=30, help="their number in the case tenants")
    args = parser.parse_args()
    bench = Bench(args.programs, args.etcd, args.dir, args.base_port, args.seconds, args.tenants)
    for name in args.case or cases:
        for line in cases[name](bench):
            print(f"{name}, {line}", flush=True)


if __name__ == "__main__":
    main()

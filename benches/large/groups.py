#!/usr/bin/env python3
"""Measures how Raft groups share the log, the memory and the time of one core."""

import argparse
import json
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster import Cluster, Json, usage_between

SATURATE = "--target etcd --workload put --keys 100000 --value-size 4096 --in-flight 96 --warmup 0"
LIGHT = "--workload put --keys 100 --value-size 100 --rate 100 --warmup 0 --duration 10s"


@dataclass
class Bench:
    kvserver: str
    loadgen: str
    directory: str
    port: int

    @contextmanager
    def cluster(self, nodes: int, flags: str) -> Iterator[Cluster]:
        ports = [self.port + node for node in range(nodes)]
        with tempfile.TemporaryDirectory(dir=self.directory) as data, Path(data, "log").open("wb") as log:
            all_flags = ["--cores=1", *flags.split()]
            cluster = Cluster(self.kvserver, False, ports, Path(data), log, None, all_flags)
            with cluster.started():
                yield cluster

    def start(self, flags: str) -> "subprocess.Popen[bytes]":
        command = [self.loadgen, f"--endpoints=127.0.0.1:{self.port}", "--output=json", *flags.split()]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)

    def load(self, flags: str) -> Json:
        return dict(json.loads(self.start(flags).communicate()[0]))

    def measured(self, cluster: Cluster, flags: str) -> str:
        before = cluster.sample()
        report = self.load(flags)
        cpu_us = usage_between(before, cluster.sample())["cpu_s"] * 1e6 / report["operations"]
        process = Path(f"/proc/{cluster.processes[0].pid}")
        peak_kib = int((process / "status").read_text().partition("VmHWM:")[2].split()[0])
        return (
            f"{report['throughput_per_s']:.0f}/s, {cpu_us:.0f} µs of CPU, {report['errors']} failed, "
            f"longest {report['latency_us']['max'] / 1000:.0f} ms, peak {peak_kib >> 10} MiB, "
            f"{len(list((process / 'fd').iterdir()))} descriptors"
        )

    def log(self) -> str:
        """Saturating etcd puts beside 1,000 shards with ten unflushed keys each."""
        with self.cluster(1, "--shards=1000") as cluster:
            self.load("--load --keys 10000")
            return self.measured(cluster, f"{SATURATE} --duration 40s")

    def memory(self) -> str:
        """600 MB in 256 shards of a node with 256 MiB."""
        with self.cluster(1, f"--shards=256 --memory-bytes={256 << 20}") as cluster:
            return self.measured(cluster, "--load --keys 150000 --value-size 4096")

    def neighbour(self) -> str:
        """Light native puts, alone and beside saturating etcd puts."""
        with self.cluster(1, "--shards=1"):
            alone = self.load(LIGHT)["latency_us"]["p99"]
            with self.start(f"{SATURATE} --duration 11s") as busy:
                beside = self.load(LIGHT)["latency_us"]["p99"]
                busy.communicate()
        return f"p99 {alone / 1000:.1f} ms alone, {beside / 1000:.1f} ms beside a busy group"

    def idle(self) -> str:
        """One of three nodes with 1,000 idle shards, after their first flush."""
        with self.cluster(3, "--shards=1000") as cluster:
            time.sleep(50)
            before = cluster.sample()
            time.sleep(10)
            usage = usage_between(before, cluster.sample())
        return f"{usage['cpu_s'] / 10:.0%} of a core, {int(usage['rss_bytes']) >> 20} MiB"


def main() -> None:
    cases = {case.__name__: case for case in (Bench.log, Bench.memory, Bench.neighbour, Bench.idle)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kvservers", nargs="+", help="the programs to compare")
    parser.add_argument("--loadgen", default="target/release/loadgen")
    parser.add_argument("--case", action="append", choices=cases, help="default: all")
    parser.add_argument("--dir", default=".", help="where the temporary data directories are created")
    parser.add_argument("--base-port", type=int, default=24500)
    args = parser.parse_args()
    for name in args.case or cases:
        for kvserver in args.kvservers:
            bench = Bench(kvserver, args.loadgen, args.dir, args.base_port)
            print(f"{name}, {kvserver}: {cases[name](bench)}", flush=True)


if __name__ == "__main__":
    main()

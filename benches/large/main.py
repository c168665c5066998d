#!/usr/bin/env python3
"""Measures distribKV with gigabytes of data, beside etcd 3.7, and prints the figures as Markdown.

The servers run on loopback, one cluster at a time, and their data is removed afterwards. Each scenario saves
its raw results and the logs of its servers in --results. The tables cover all results in that directory.
The exit status is 1 if a scenario could not be completed or one of its loads failed.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from cluster import BenchmarkError, Cluster, Json, memory_cgroup, usage_between
from tables import tables

RELEASE = Path(__file__).resolve().parents[2] / "target/release"
GET_SECONDS_MAX = 30
SMALL_SECONDS_MAX = 10
# A new cluster preallocates its first log segments for this long.
PREALLOCATION_SECONDS = 45
TXN_OPS_MAX = 128


@dataclass
class Run:
    """One scenario on one cluster. `result` is saved even if the scenario fails."""

    options: argparse.Namespace
    cluster: Cluster
    result: Json

    def scaled(self, count: int) -> int:
        return max(1, round(count * float(self.options.scale)))

    def command(self, flags: str, nodes: int | None = None) -> list[str]:
        endpoints = ",".join(self.cluster.addresses[:nodes])
        return [self.options.loadgen, "--endpoints", endpoints, "--output", "json", *flags.split()]

    def objects(self, count: int, size: int = 4096, incompressible: int = 50) -> str:
        """The flags of loadgen for the objects of this scenario."""
        self.result.update(keys=self.scaled(count), value_size=size)
        workload = f"--target etcd --workload kubernetes --incompressible-percent {incompressible}"
        return f"{workload} --keys {self.scaled(count)} --value-size {size}"

    def report_of(self, output: str, status: int) -> Json:
        if not output:
            raise BenchmarkError(f"loadgen exited with {status} and without a result")
        report: Json = json.loads(output)
        self.result.update(server=report["server"], host=report["host"])
        if status != 0:
            self.result["failures"] += report.get("failures") or [f"loadgen exited with {status}"]
        return report

    def phases(self, flags: str, rename: str | None = None) -> None:
        """Runs phases of the Kubernetes load, and samples the servers at each of its lines of progress."""
        samples: dict[str, list[Json]] = {}
        with tempfile.TemporaryFile("w+") as output:
            with running(self.command(flags), output.fileno(), subprocess.PIPE) as loadgen:
                for line in loadgen.stderr or []:
                    name, separator, _ = line.partition(": ")
                    if separator and " " not in name:
                        samples.setdefault(name, []).append(self.cluster.sample())
                        print(f"  {line}", end="", file=sys.stderr)
                status = loadgen.wait()
            output.seek(0)
            report = self.report_of(output.read(), status)
        for phase in report["phases"]:
            first, *intervals, last = samples[phase["name"]]
            phase.update(usage=usage_between(first, last), samples=intervals)
            self.result["phases"][rename or phase["name"]] = phase
        self.cluster.check()

    def load(self, name: str, flags: str) -> None:
        """Runs any other workload of loadgen."""
        first = self.cluster.sample()
        done = subprocess.run(self.command(flags), capture_output=True, text=True, check=False)
        if done.returncode != 0:
            print(done.stderr, file=sys.stderr)
        report = self.report_of(done.stdout, done.returncode)
        self.result["loads"][name] = {**report, "usage": usage_between(first, self.cluster.sample())}
        print(f"  {name}: {report['throughput_per_s']:,.0f} /s, {report['errors']} failed", file=sys.stderr)
        self.cluster.check()

    def etcdctl(self, *arguments: str, text: str = "") -> str:
        command = [self.options.etcdctl, f"--endpoints={self.cluster.addresses[0]}", "--command-timeout=120s"]
        done = subprocess.run([*command, *arguments], input=text, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise BenchmarkError(f"etcdctl {arguments[0]}: {done.stderr}")
        return done.stdout

    def during_puts(self, name: str, *arguments: str) -> None:
        """Runs one command of etcdctl during 1,000 Puts a second to other keys."""
        flags = "--target etcd --workload put --keys 1000 --rate 1000 --timeout 60s --warmup 0 --duration 20s"
        with running(self.command(flags), subprocess.PIPE, subprocess.DEVNULL) as loadgen:
            time.sleep(2)
            started = time.monotonic()
            self.etcdctl(*arguments)
            seconds = time.monotonic() - started
            report = self.report_of(loadgen.communicate()[0], loadgen.returncode)
        self.result["loads"][name] = {**report, "command_s": seconds}

    def writes(self, objects: str) -> None:
        self.phases(f"{objects} --phases create,update --duration {self.options.duration}")

    def reads(self, objects: str, phases: str) -> None:
        self.phases(f"{objects} --phases {phases} --duration {min(self.options.duration, GET_SECONDS_MAX)}")

    def steady_state(self, objects: str) -> None:
        """Measures updates after each key was updated three times, when old values are being collected."""
        missing = 3 - self.result["phases"]["update"]["objects"] / self.result["keys"]
        if missing > 0:
            self.phases(f"{objects} --phases update --duration 1s --updates-per-key {missing:.3f}", "aging")
        self.phases(f"{objects} --phases update --duration {self.options.duration}", "steady")


@contextmanager
def running(command: list[str], stdout: int, stderr: int | None) -> Iterator["subprocess.Popen[str]"]:
    with subprocess.Popen(command, stdout=stdout, stderr=stderr, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def one_gigabyte(run: Run) -> None:
    objects = run.objects(250_000)
    run.writes(objects)
    run.reads(objects, "get,list,keys")
    if not run.cluster.is_etcd:
        run.steady_state(objects)


def four_gigabytes(run: Run) -> None:
    objects = run.objects(1_000_000)
    run.writes(objects)
    run.reads(objects, "get,list,keys")


def small_objects(run: Run) -> None:
    objects = run.objects(5_000_000, size=256)
    run.writes(objects)
    run.reads(objects, "get")


def incompressible(run: Run) -> None:
    objects = run.objects(250_000, incompressible=100)
    run.writes(objects)
    run.steady_state(objects)


def native(run: Run) -> None:
    for name, count in [("0.1gb", 100_000), ("4gb", 4_000_000)]:
        keys = f"--keys {run.scaled(count)} --value-size 1024 --in-flight 252 --timeout 60s"
        run.load(f"load-{name}", f"{keys} --load")
        run.load(f"put-{name}", f"{keys} --workload put --warmup 0 --duration {run.options.duration}")


def small_benchmarks(run: Run) -> None:
    keys = f"--keys {run.scaled(100_000)} --value-size 256 --in-flight 252"
    common = f"{keys} --warmup 1s --duration {min(run.options.duration, SMALL_SECONDS_MAX)}"
    if not run.cluster.is_etcd:
        time.sleep(PREALLOCATION_SECONDS * min(run.options.scale, 1))
        run.load("put", f"{common} --workload put")
        run.load("get", f"{common} --workload get --preload")
    run.load("etcd-put", f"{common} --target etcd --workload put")


def deletes(run: Run) -> None:
    run.phases(f"{run.objects(200_000)} --phases create")
    run.during_puts("delete", "del", "--prefix", "/registry/pods/")
    lease, count = run.etcdctl("lease", "grant", "3600").split()[1], run.scaled(100_000)
    for first in range(0, count, TXN_OPS_MAX):
        keys = range(first, min(first + TXN_OPS_MAX, count))
        puts = "".join(f"put --lease={lease} /leased/{key} {os.urandom(2048).hex()}\n" for key in keys)
        run.etcdctl("txn", "--interactive=false", text=f"\n{puts}\n\n")
    run.during_puts("revoke", "lease", "revoke", lease)


def twenty_gigabytes(run: Run) -> None:
    objects = run.objects(5_000_000)
    run.writes(objects)
    killed = time.monotonic()
    run.cluster.stop(0, signal.SIGKILL)
    run.cluster.start(0)
    run.cluster.wait_until_ready([0])
    run.result["restart_s"] = time.monotonic() - killed
    run.reads(objects, "get")


def wiped(run: Run) -> None:
    """Follows "Recover a lost node" in tuning/recovery.md, with a kill after a third of the transfer."""
    cluster, objects, lost = run.cluster, run.objects(1_000_000), 2
    run.phases(f"{objects} --phases create")
    cluster.stop(lost, signal.SIGTERM)
    cluster.wipe(lost)
    cluster.wait_until_ready([0, 1])
    pace = f"--rate {run.options.wiped_rate}" if run.options.wiped_rate else ""
    flags = f"{objects} --phases update --duration 7d --report-interval 7d --errors-max-percent 0 {pace}"
    with running(run.command(flags, nodes=lost), subprocess.PIPE, subprocess.PIPE) as loadgen:
        if "update: started\n" not in (loadgen.stderr or []):
            raise BenchmarkError("the load on the two remaining nodes did not start")
        started, kill_bytes = time.monotonic(), cluster.disk_use(0)["files_bytes"] / 3
        cluster.start(lost, "--recover")
        cluster.wait_until("the recovering node listens", lambda: cluster.answers(lost, "livez"))
        cluster.wait_until(
            "a third of the files has arrived",
            lambda: cluster.disk_use(lost)["files_bytes"] >= kill_bytes or cluster.answers(lost, "readyz"),
        )
        run.result["was_interrupted"] = not cluster.answers(lost, "readyz")
        cluster.stop(lost, signal.SIGKILL)
        run.result["killed_after_s"] = time.monotonic() - started
        run.result["killed_at_bytes"] = cluster.disk_use(lost)["files_bytes"]
        cluster.start(lost)
        cluster.wait_until_ready([lost])
        run.result["caught_up_s"] = time.monotonic() - started
        loadgen.terminate()
        report = run.report_of(loadgen.communicate()[0], loadgen.returncode)
    run.result["phases"]["update"] = report["phases"][0]


def join(run: Run) -> None:
    """Adds a fourth node. Compares the updates from its start to its promotion with those before."""
    cluster, objects, new = run.cluster, run.objects(500_000), len(run.cluster.ports)
    updates = f"{objects} --phases update --errors-max-percent 0 --rate {run.options.join_rate}"
    run.phases(f"{objects} --phases create")
    # The first ones run during the merges that the creates have left.
    for name in ("settling", "before"):
        run.phases(f"{updates} --duration {run.options.duration}", name)
    command = run.command(f"{updates} --duration 7d --report-interval 7d")
    with running(command, subprocess.PIPE, subprocess.PIPE) as loadgen:
        if "update: started\n" not in (loadgen.stderr or []):
            raise BenchmarkError("the load did not start")
        started, first = time.monotonic(), cluster.sample()
        cluster.ports.append(cluster.ports[-1] + 1)
        run.etcdctl("member", "add", "new", f"--peer-urls=http://{cluster.addresses[new]}")
        cluster.joined.add(new)
        cluster.start(new)
        voters = f'distribkv_cluster_members{{state="voter"}} {new + 1}\n'
        cluster.wait_until("the new node votes", lambda: voters in (cluster.get(0, "metrics") or ""), 1)
        run.result.update(caught_up_s=time.monotonic() - started, joined=cluster.disk_use(new))
        last = cluster.sample(list(range(new)))
        loadgen.terminate()
        report = run.report_of(loadgen.communicate()[0], loadgen.returncode)
    run.result["phases"]["join"] = {**report["phases"][0], "usage": usage_between(first, last)}


def soak(run: Run) -> None:
    objects, seconds = run.objects(250_000), run.options.soak_duration
    interval_ms = max(round(seconds * 1000 / 60), 1000)
    pace = f"--rate {run.options.soak_rate}" if run.options.soak_rate else ""
    run.phases(f"{objects} --phases create")
    run.phases(f"{objects} --phases update --duration {seconds} --report-interval {interval_ms}ms {pace}")


@dataclass
class Scenario:
    measure: Callable[[Run], None]
    nodes: int
    sides: tuple[str, ...]
    description: str
    memory_bytes: int | None = None


OURS, BOTH = ("ours",), ("ours", "etcd")
SCENARIOS = {
    "1gb-3": Scenario(one_gigabyte, 3, BOTH, "all phases with 250,000 objects of 4 KiB"),
    "4gb-1": Scenario(four_gigabytes, 1, BOTH, "all phases with a million objects of 4 KiB"),
    "small-objects": Scenario(small_objects, 1, BOTH, "5 million objects of 256 B"),
    "incompressible": Scenario(incompressible, 3, OURS, "bytes written, with 1 GB of incompressible values"),
    "native": Scenario(native, 1, OURS, "native overwrites of 1 KiB at 0.1 GB and at 4 GB"),
    "small-benchmarks": Scenario(small_benchmarks, 3, (*BOTH, "baseline"), "puts and gets of 256 B"),
    "deletes": Scenario(deletes, 3, BOTH, "a delete of 200,000 objects, and the end of a lease of 100,000"),
    "20gb": Scenario(twenty_gigabytes, 1, OURS, "20 GB in 2 GiB of memory, and a kill; needs root", 2 << 30),
    "wiped": Scenario(wiped, 3, OURS, "the interrupted recovery of a wiped node at 4 GB, under load"),
    "join": Scenario(join, 3, OURS, "a fourth node joins at 2 GB, under load"),
    "soak": Scenario(soak, 3, OURS, "updates of 1 GB for --soak-duration"),
}


def measure(name: str, side: str, program: str, options: argparse.Namespace) -> bool:
    """Runs a scenario on one side and saves its result. Returns whether it succeeded."""
    print(f"{name}, {side}", file=sys.stderr)
    scenario, stem = SCENARIOS[name], options.results / f"{name}.{side}"
    result: Json = {"scale": options.scale, "phases": {}, "loads": {}, "failures": []}
    limit = scenario.memory_bytes and max(round(scenario.memory_bytes * options.scale), 512 << 20)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="large-", dir=options.data_dir) as data,
            memory_cgroup(limit) if limit else nullcontext() as cgroup,
            open(f"{stem}.log", "wb") as log,
        ):
            ports = [options.base_port + node for node in range(scenario.nodes)]
            flags = [f"--io={options.io}"] if options.io and side == "ours" else []
            with Cluster(program, side == "etcd", ports, Path(data), log, cgroup, flags).started() as cluster:
                scenario.measure(Run(options, cluster, result))
    except (BenchmarkError, OSError, KeyError) as error:
        result["failures"].append(f"not completed: {error!r}")
    Path(f"{stem}.json").write_text(json.dumps(result) + "\n")
    for failure in result["failures"]:
        print(f"  failed: {failure}; see {stem}.log", file=sys.stderr)
    return not result["failures"]


def positive(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise ValueError(text)
    return float(text)


def parse_options() -> argparse.Namespace:
    listed = (f"  {name:18}{it.nodes} node(s): {it.description}" for name, it in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="scenarios:\n" + "\n".join(listed),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("scenarios", nargs="*", metavar="SCENARIO", help="the scenarios to run (default: all)")
    add("--kvserver", default=str(RELEASE / "kvserver"), help="default: the release build")
    add("--loadgen", default=str(RELEASE / "loadgen"), help="default: the release build")
    add("--etcd", default="etcd", help="etcd 3.7 (default: from PATH)")
    add("--etcdctl", default="etcdctl", help="the client of deletes and join (default: from PATH)")
    add("--baseline", help="an older kvserver, which small-benchmarks compares with")
    add("--only", choices=["ours", "etcd", "baseline"], help="measure only this side")
    add("--io", choices=["io_uring", "epoll"], help="the backend of kvserver (default: its own choice)")
    add("--scale", type=positive, default=1.0, help="factor for the number of keys and the memory limit")
    add("--duration", type=positive, default=90.0, help="seconds of updates (default: 90)")
    add("--soak-duration", type=positive, default=3600.0, help="seconds of soak (default: 3600)")
    add("--soak-rate", type=int, default=2000, help="updates a second in soak; 0: no limit (default: 2000)")
    add("--wiped-rate", type=int, default=1000, help="updates a second in wiped; 0: no limit (default: 1000)")
    add("--join-rate", type=int, default=1000, help="updates a second in join (default: 1000)")
    add("--data-dir", type=Path, default=Path("data"), help="parent of the servers' data (default: data)")
    add("--base-port", type=int, default=21001, help="first of up to 13 ports (default: 21001)")
    add("--results", type=Path, default=Path("data/large-results"), help="default: data/large-results")
    add("--print", action="store_true", help="only print the tables of --results")
    options = parser.parse_args()
    for name in options.scenarios:
        if name not in SCENARIOS:
            parser.error(f"unknown scenario {name}: choose from {', '.join(SCENARIOS)}")
    return options


def main() -> int:
    options = parse_options()
    # Unwind, so that the servers end and their data is removed.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    programs = {"ours": options.kvserver, "etcd": options.etcd, "baseline": options.baseline}
    succeeded = True
    for name in [] if options.print else options.scenarios or SCENARIOS:
        options.results.mkdir(parents=True, exist_ok=True)
        options.data_dir.mkdir(parents=True, exist_ok=True)
        for side in SCENARIOS[name].sides:
            if programs[side] and options.only in (None, side):
                succeeded &= measure(name, side, programs[side], options)
    saved = {
        name: {file.suffixes[0][1:]: json.loads(file.read_text()) for file in sorted(files)}
        for name in SCENARIOS
        if (files := list(options.results.glob(f"{name}.*.json")))
    }
    if not saved:
        sys.exit(f"no results in {options.results}")
    print(tables(saved))
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())

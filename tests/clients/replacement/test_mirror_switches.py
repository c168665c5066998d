"""Many switches from etcd to a keyspace, under racing clients, with kills of kvctl and of both leaders."""

import json
import os
import random
import re
import shlex
import subprocess
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from fleet import Fleet
from gateway import Gateway
from mirrored import SOURCES, client_ports, leader_index, mirror_of, new_etcds, started, wait_for_reads
from mirrors import SECONDS, UNAVAILABLE, UNKNOWN, SwitchingProxy
from processes import kill_all, run, wait_for
from support import ETCD

SWITCHES = int(os.environ.get("SWITCHES", "100"))
OTHER_SWITCHES = int(os.environ.get("OTHER_SWITCHES", "10"))
SEED = int(os.environ.get("SEED", random.randrange(1 << 32)))
# This port is free in the network namespace of the run. Each node adds its offset.
PORT = 12000
# Each switch has one of these: the command that is running, and the process that gets SIGKILL.
KILLS = [
    ("fence", "command"),
    ("fence", "source"),
    ("fence", "target"),
    ("fence", "run"),
    ("promote", "command"),
    ("promote", "source"),
    ("promote", "target"),
    ("run", "run"),
    ("run", "source"),
    ("run", "target"),
]
NAMED_COMMAND = re.compile(r"kvctl --keyspace \S+ mirror (\w+ .*)")


class Racers:
    """The clients of one switch. The program checks their answers."""

    def __init__(self, proxy, prefix):
        command = ["racers", f"-endpoint={proxy.address}", f"-prefix={prefix}"]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)

    def wait_for_progress(self):
        if self.process.poll() is None:
            print(file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line == "ok\n", line + self.process.stdout.read()

    def burst(self):
        if self.process.poll() is None:
            print("burst", file=self.process.stdin, flush=True)

    def finish(self):
        output, _ = self.process.communicate(timeout=SECONDS)
        assert self.process.returncode == 0, output
        return json.loads(output)

    def close(self):
        self.process.kill()
        self.process.wait()


class Switch:
    """An operator who knows only what `kvctl mirror status` prints."""

    def __init__(self, scene, mirror, proxy, racers, kill):
        self.scene, self.mirror, self.proxy, self.racers = scene, mirror, proxy, racers
        self.killed_in, self.victim = kill
        self.is_cut_off = False

    def prepare_kill(self, name):
        """Returns the server to kill during this command. The search for it must not delay the kill."""
        if name != self.killed_in or self.victim not in ["source", "target"]:
            return None
        nodes, gateways = self.scene.sides[self.victim]
        return nodes[leader_index(gateways)]

    def kill(self, name, process, server):
        """Kills at a random moment within the usual duration of the command."""
        self.killed_in = None
        time.sleep(self.scene.random.uniform(0, self.scene.durations[name]))
        is_running = process.poll() is None
        if server:
            server.kill()
            server.launch()
        elif self.victim == "run":
            self.mirror.kill()
            self.mirror.launch()
        else:
            process.kill()
        self.scene.counts[f"kills of {self.victim} {'during' if is_running else 'after'} {name}"] += 1

    def load(self):
        server, began = self.prepare_kill("run"), time.monotonic()
        self.mirror.launch()
        if self.killed_in == "run":
            self.kill("run", self.mirror.process, server)
            self.mirror.reach(1)
        else:
            self.mirror.wait_until_ready()
            self.scene.durations["run"] = time.monotonic() - began

    def execute(self, name, *arguments):
        server, is_killing = self.prepare_kill(name), name == self.killed_in
        command, pipe = self.mirror.command_line(name, *arguments), subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=subprocess.STDOUT, text=True) as process:
            # The checks of `fence` end with this line.
            lines = []
            while name == "fence" and (line := process.stdout.readline()):
                lines.append(line)
                if "to undo the fence" in line:
                    self.racers.burst()
                    break
            began = time.monotonic()
            if is_killing and (name != "fence" or line):
                self.kill(name, process, server)
            output = "".join(lines) + process.stdout.read()
        if process.returncode == 0 and not is_killing:
            self.scene.durations[name] = time.monotonic() - began
        elif process.returncode > 0:
            print(f"{name} exits with {process.returncode}: {output.splitlines()[-1]}")
            assert process.returncode in [UNAVAILABLE, UNKNOWN], output
        self.scene.counts[f"exits of {name} with {process.returncode}"] += 1

    def take_next_step(self, status):
        """Returns true after the promotion."""
        if status["stage"] == "serving":
            return True
        assert self.mirror.is_running(), self.mirror.log.read_text()
        named = {words[0]: words for words in map(shlex.split, NAMED_COMMAND.findall(status["next"]))}
        self.scene.counts[f"steps from {status['stage']}"] += 1
        undo_share = 0.5 if status["stage"] == "fencing" else 0.1
        if "unfence" in named and not self.is_cut_off and self.scene.random.random() < undo_share:
            self.execute(*named["unfence"])
        elif "fence" in named:
            self.execute(*named["fence"], "--yes")
        elif status["stage"] == "sealed":
            self.proxy.switch()
            self.is_cut_off = True
            self.execute(*named["promote"])
        return False


class Scene:
    """The two clusters. Each switch has a new keyspace, and the same source without its fence."""

    def __init__(self, fleet, store):
        self.directory = fleet.directory
        fleet.settings = {"heartbeat-interval": 100, "election-timeout": 500}
        self.source, self.target = new_etcds(fleet, 3, store), fleet.three()
        started(self.source)
        for offset, node in enumerate(self.target):
            node.settings |= {"keyspace-port-offset": offset, "shards": 1}
        started(self.target)
        self.ports = [PORT + offset for offset in range(3)]
        self.sides = {
            "source": (self.source, [member.gateway for member in self.source]),
            "target": (self.target, [Gateway(port) for port in self.ports]),
        }
        self.kvctl = [*mirror_of(self.source, self.target).kvctl, "--timeout=60s"]
        self.random, self.counts = random.Random(SEED), Counter()
        self.durations = {"run": 0.3, "fence": 0.05, "promote": 0.05}

    def switch(self, keyspace, kill):
        run(*self.kvctl, "keyspace", "create", keyspace, f"--port={PORT}")
        mirror = mirror_of(self.source, self.target, f"--keyspace={keyspace}")
        proxy = SwitchingProxy(self.directory, client_ports(self.source), self.ports)
        with mirror, proxy, ExitStack() as stack:
            proxy.start()
            racers = stack.enter_context(closing(Racers(proxy, f"/{keyspace}/")))
            racers.wait_for_progress()
            switch = Switch(self, mirror, proxy, racers, kill)
            switch.load()
            racers.wait_for_progress()
            wait_for("the promotion", mirror.status, switch.take_next_step, pause=0)
            assert switch.killed_in is None
            racers.wait_for_progress()
            self.counts.update(racers.finish())
            assert mirror.exit_status() == 0, mirror.log.read_text()
            self.counts["loads"] += mirror.status()["loads"]
        self.counts["switches"] += 1

    def reset(self, keyspace):
        wait_for_reads(self.source)
        for node in self.target:
            node.wait_until_ready()
        run(*self.kvctl, "keyspace", "delete", keyspace, "--yes")
        self.source[0].etcdctl("--command-timeout=30s", "alarm", "disarm")
        # Each snapshot would be larger than the last. The last keys stay, for the next load.
        gateway = self.source[0].gateway
        gateway.call("kv/deleterange", key=b"/", range_end=f"/{keyspace}/".encode())
        gateway.call("kv/compaction", revision=gateway.revision())


@pytest.mark.parametrize("version", SOURCES)
def test_switches(kvserver, directory, version):
    print(f"SEED={SEED}")
    with closing(Fleet(kvserver, directory)) as fleet:
        scene = Scene(fleet, SOURCES[version])
        for number in range(SWITCHES if SOURCES[version] is ETCD else OTHER_SWITCHES):
            kill = KILLS[number % len(KILLS)]
            print(f"{time.strftime('%X')} switch {number}: a kill of {kill[1]} during {kill[0]}")
            scene.switch(f"switch-{number:04}", kill)
            scene.reset(f"switch-{number:04}")
        print(*(f"{count} {name}" for name, count in sorted(scene.counts.items())), sep="\n")
        assert scene.counts["refused"] > 0, "no write has met the fence"


def check_fence(members, final):
    put, delete = {"key": b"new"}, {"key": b"kept"}
    calls = [("kv/put", put), ("kv/deleterange", delete), ("kv/compaction", {"revision": final})]
    calls += [("lease/grant", {"TTL": 60}), ("lease/revoke", {"ID": 1})]
    operations = [{"request_put": put}, {"request_delete_range": delete}]
    operations += [{"request_txn": {"success": [operation]}} for operation in operations]
    calls += [("kv/txn", {"success": [operation]}) for operation in operations]
    for member in members:
        for path, fields in calls:
            answer = member.gateway.attempt(path, **fields)
            assert "corrupt cluster" in answer.get("message", ""), f"{member.name} {path} {fields}: {answer}"

    def has_run_out(answer):
        assert "grantedTTL" in answer, "the lease has expired"
        return int(answer.get("TTL", 0)) <= -2

    gateway = members[0].gateway
    wait_for("the end of a lease", lambda: gateway.call("lease/timetolive", ID=2), has_run_out, pause=0.2)
    for member in members:
        assert member.gateway.revision() == final
        assert len(member.gateway.pairs()) == 2
        assert member.gateway.call("kv/range", key=b"kept", revision=final - 1)["kvs"]


@pytest.mark.parametrize("version", SOURCES)
def test_the_fence_refuses_all_changes(kvserver, fleet, version):
    source, target = started(new_etcds(fleet, 3, SOURCES[version])), started([fleet.node()])
    mirror, gateway = mirror_of(source, target), source[0].gateway
    with mirror:
        mirror.start()
        for lease, (key, ttl) in enumerate([(b"kept", 600), (b"expiring", 5)], 1):
            gateway.call("lease/grant", ID=lease, TTL=ttl)
            gateway.call("kv/put", key=key, lease=lease)
        final = mirror.fence()
        check_fence(source, final)
        kill_all(source)
        for member in source:
            member.launch()
        wait_for_reads(source)
        check_fence(source, final)
        mirror.call("unfence", *mirror.source)
        assert mirror.reach(final + 1)["keys"] == 1

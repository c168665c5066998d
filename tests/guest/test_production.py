"""Runs the commands of tuning/production.md in a new guest. `.ci/long deb` runs these tests, in their order.

The page's admin host and its node 1 are two users of the guest. Two small nodes in network namespaces stand
in for the other hosts. After each step, a stranger tries all ports.
"""

import os
import re
import shlex
import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from guest import WAIT_SECONDS, Guest, Result, make_system
from stranger import CONNECT_HOSTS, PLANTING, Stranger
from transcript import Step, steps

PAGE = Path(__file__).parents[2] / "tuning/production.md"
UNIT = "distribkv@1"
KEY = "/etc/cryptsetup-keys.d/distribkv.key"
USERS = {"each node": "kv1", "the admin host": "admin"}
# All differences from the page.
SUBSTITUTIONS = {
    "apt install": "apt install --yes",
    "/dev/nvme1n1": "/dev/nvme0n1",
    # The emulated CPUs are slow, and stall for seconds.
    "cryptsetup luksFormat": "cryptsetup luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000",
    "shards = 8": "shards = 2\nelection_timeout_ms = 10000\nheartbeat_ms = 1000",
    "[node]": '[node]\ncores = "1"\npin = false\nspin_us = 0',
    "kvctl ": "kvctl --timeout 120s ",
}
PREPARE_HOSTS = r"""
mount -o ro /dev/vdb /mnt
mkdir -p /var/cache/apt/archives/partial
for user in admin kv1 kv2 kv3; do
  useradd --create-home --shell /bin/bash $user
  echo "$user ALL=(ALL) NOPASSWD: ALL" >>/etc/sudoers
  cp /mnt/*.deb /home/$user
done
install /dev/stdin /usr/local/bin/scp <<'END'
#!/bin/bash
target=${!#}
user=${target%.example:}
sudo install -m 600 -o $user "${@:1:$#-1}" /home/$user
END
"""
# The listening ports after each step of the page that changes them. The test adds a keyspace with a port.
PORTS = {"5": [10001, 10009], "7": [2382, 10001, 10009]}


class Hosts:
    def __init__(self, guest: Guest) -> None:
        self.guest = guest
        # Each command gets a new shell, which first repeats its user's earlier assignments and `cd`.
        self.preludes = dict.fromkeys(USERS.values(), "set -e -o pipefail\n")

    def attempt(self, step: Step) -> Result:
        user, command = USERS[step.host], step.command
        for old, new in SUBSTITUTIONS.items():
            command = command.replace(old, new)
        script = self.preludes[user] + command
        if step.changes_the_shell():
            self.preludes[user] += f"{command}\n"
        return self.guest.attempt(f"su - {user} -c {shlex.quote(script)}")

    def check(self, step: Step) -> None:
        """Runs a command as on the page, and compares its exit code and its output."""
        deadline = time.monotonic() + (WAIT_SECONDS if step.is_repeated() else 0)
        while not step.accepts((result := self.attempt(step)).code, result.output):
            assert time.monotonic() < deadline, f"{step}\nbut: {result}"
            time.sleep(2)

    def start_stand_in(self, node: int) -> None:
        files = " ".join(f"/home/kv{node}/node.{end}:/etc/distribkv/node.{end}" for end in ["crt", "key"])
        self.guest.run(
            f"systemd-run --collect --unit kv{node} -p NetworkNamespacePath=/run/netns/kv{node} "
            f"-p 'BindReadOnlyPaths={files}' kvserver --config /etc/distribkv/cluster.toml --id {node} "
            f"--data-dir /var/lib/kv{node} --profile dev"
        )

    def reboot(self) -> None:
        self.guest.reboot()
        self.guest.run(CONNECT_HOSTS)


@pytest.fixture(scope="module")
def booted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    directory = tmp_path_factory.mktemp("production")
    (package,) = Path(os.environ["PACKAGES"]).glob("*.deb")
    files = directory / "files"
    files.mkdir()
    shutil.copy(package, files)
    with closing(Guest(make_system(Path(os.environ["GUEST_CACHE"])), files, directory)) as guest:
        guest.wait_for_boot()
        guest.run(PREPARE_HOSTS + CONNECT_HOSTS)
        yield Hosts(guest)
    shutil.rmtree(directory)


@pytest.fixture
def hosts(booted: Hosts) -> Iterator[Hosts]:
    yield booted
    # pytest shows this output if the test has failed.
    booted.guest.attempt("journalctl --no-pager -b -n 40 -u 'distribkv*' -u 'kv*' -u 'systemd-cryptsetup*'")


def test_every_command_works_as_shown_and_a_stranger_gets_nothing(hosts: Hosts) -> None:
    stranger = Stranger(hosts.guest)
    ports: list[int] = []
    for section in re.findall(r"(?ms)^## (\d.*?)(?=^## )", PAGE.read_text()):
        for step in steps(section):
            hosts.check(step)
            if step.command.endswith(UNIT):
                # The node has no quorum yet, and so no users.
                hosts.guest.wait_until(f"systemctl show -p StatusText {UNIT} | grep 'kvserver waiting'")
                stranger.assert_gets_nothing([10001])
                hosts.start_stand_in(2)
                hosts.start_stand_in(3)
        if section.startswith("5."):
            for command in PLANTING:
                hosts.check(Step("the admin host", f"kvctl {command}", ""))
            stranger.assert_gets_no_link()
        ports = PORTS.get(section[0], ports)
        stranger.assert_gets_nothing(ports, "log in|user name is empty")


def test_the_node_and_the_archiver_return_after_a_reboot(hosts: Hosts) -> None:
    hosts.reboot()
    # Without node 3, a quorum needs the node on the encrypted disk.
    hosts.start_stand_in(2)
    hosts.check(Step("the admin host", "kvctl get orders/1  # repeat", "paid"))
    hosts.check(Step("the admin host", "kvctl --keyspace etcd put orders/2 paid  # repeat", "ok ..."))
    # The planted key has revision 2.
    hosts.guest.wait_until(
        "kvctl archive verify /var/lib/distribkv-archive --encryption-key-file /etc/distribkv/encryption-key.txt"
        " | grep 'archive/etcd/.* up to revision [3-9]'"
    )


def test_the_host_boots_without_the_disk_key_and_the_node_waits_for_it(hosts: Hosts) -> None:
    guest = hosts.guest
    guest.run(f"mv {KEY} /root")
    hosts.reboot()
    guest.wait_until("systemctl is-failed systemd-cryptsetup@distribkv")
    guest.wait_until("systemctl is-active multi-user.target")
    assert guest.run(f"systemctl show --value -p ExecMainPID {UNIT}") == "0"
    assert guest.run("ls -A /var/lib/distribkv") == ""

    guest.run(f"mv /root/distribkv.key {KEY}; systemctl start --no-block {UNIT}")
    hosts.start_stand_in(2)
    hosts.check(Step("the admin host", "kvctl get orders/1  # repeat", "paid"))

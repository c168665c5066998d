"""Three nodes in one guest. Node 1 is the installed service; two small nodes stand in for the other hosts."""

import re

from guest import Guest, Result

UNIT = "distribkv@1"
# The emulated CPUs stall for seconds, and the usual heartbeats would keep them busy. sed expands the newline.
CLUSTER_SETTINGS = r"election_timeout_ms = 10000\nheartbeat_ms = 1000"


def commands_of(manual: str, heading: str) -> list[str]:
    """The shell commands of the page with this title, up to its first section."""
    section = manual.split(f"\n# {heading}\n")[1].split("\n#")[0]
    return re.findall(r"^ *\$ (.+)$", section, re.MULTILINE)


class Cluster:
    def __init__(self, guest: Guest) -> None:
        self.guest = guest
        # The results of the manual's commands, by command.
        self.results: dict[str, Result] = {}

    def install(self, manual: str) -> None:
        """Follows the manual. A test checks the results, so that a failed step does not stop the others."""
        self.prepare_host()
        exports = ""
        for command in commands_of(manual, "Install as a service"):
            if command.startswith("export "):
                exports += f"{command}; "
                continue
            if command == "kvctl status":
                self.start()
                command = f"until {command} --timeout 60s | grep -c ' ok$' | grep -x 3; do sleep 2; done"
            self.results[command] = self.guest.attempt(f"cd /mnt; {exports}{command}")
            if command.endswith(" /etc/distribkv/cluster.toml"):
                self.guest.run(f"sed -i '/^shards/a {CLUSTER_SETTINGS}' /etc/distribkv/cluster.toml")

    def prepare_host(self) -> None:
        """Mounts the checkout and the volume of step 1, and maps the manual's hosts to loopback addresses."""
        self.guest.run("mount -o ro /dev/vdb /mnt; mkfs.xfs -q /dev/nvme0n1; mkdir /var/lib/distribkv")
        self.guest.run("echo '/dev/nvme0n1 /var/lib/distribkv xfs defaults 0 0' >>/etc/fstab; mount -a")
        self.guest.run("for id in 1 2 3; do echo 127.0.0.$id kv$id.example; done >>/etc/hosts")

    def start(self) -> None:
        """Starts all nodes that are not running, and waits until node 1 serves."""
        # With epoll, the other nodes add no iowait.
        self.guest.run(
            f"systemctl start --no-block {UNIT}; for id in 2 3; do systemctl is-active --quiet peer-$id || "
            "systemd-run --collect --unit peer-$id kvserver --config /etc/distribkv/cluster.toml --id $id "
            "--certs-dir ~/certs/kv$id.example --data-dir /var/lib/peer-$id --profile dev --io epoll; done"
        )
        self.wait_for_status("kvserver ready")

    def wait_for_status(self, text: str) -> None:
        self.guest.wait_until(f"systemctl show --value -p StatusText {UNIT} | grep '^{text}'")

    def property(self, name: str, unit: str = UNIT) -> str:
        return self.guest.run(f"systemctl show --value -p {name} {unit}")

"""The network of a guest's hosts, and a host in it that has no credentials.

The guest itself is kv1.example. The other hosts are network namespaces.
"""

import re

from guest import Guest, Result

CONNECT_HOSTS = """
grep -q kv1.example /etc/hosts || for id in 1 2 3; do echo 10.0.0.$id kv$id.example; done >>/etc/hosts
ip link add hosts up type bridge
ip address add 10.0.0.1/24 dev hosts
for id in 2 3 9; do
  ip netns add kv$id
  ip link add kv$id up master hosts type veth peer name eth0 netns kv$id
  ip -n kv$id address add 10.0.0.$id/24 dev eth0
  ip -n kv$id link set eth0 up
  ip -n kv$id link set lo up
done
"""
# The tests put this word into the keys, values and names that a stranger must not see.
SECRET = "secret"
# Commands that plant such data, for a kvctl with credentials.
PLANTING = [
    f"put {SECRET}-key {SECRET}-value",
    f"--keyspace etcd put {SECRET}-key {SECRET}-value",
    f"user add {SECRET}-user --no-password",
    f"keyspace create {SECRET}-tenant --port 10009",
    f"--keyspace {SECRET}-tenant put {SECRET}-key {SECRET}-value",
]
CALLS = [
    "scan",
    "--keyspace etcd scan",
    "--keyspace etcd put planted value",
    "backup /tmp/taken.kvbackup",
    "user add intruder --no-password",
    "keyspace list",
]
PATHS = "{,status.json,metrics,metrics/keyspaces,health,version}"
RANGE = """--data '{"key": "AA==", "range_end": "AA=="}'"""
# The certificate of a CA is public.
SCHEMES = {"http": "", "https": "--cacert /etc/distribkv/ca.crt"}
# kvctl's exit codes for a refusal, and for a request that no node has executed.
NOT_EXECUTED = {2, 3}
# kvctl repeats some refused calls until its timeout, so the first one is short. On a busy host it may end
# before the handshake does.
LONE_TIMEOUTS = ["15s", "60s", "180s"]
LATE = "no answer in time|timed out"


class Stranger:
    def __init__(self, guest: Guest) -> None:
        self.guest = guest

    def attempt(self, command: str) -> Result:
        return self.guest.attempt(f"ip netns exec kv9 {command}")

    def ports(self) -> list[int]:
        """All ports of the guest that are not bound to loopback."""
        addresses = [line.split()[3] for line in self.guest.run("ss -Hltn").splitlines()]
        remote = [it for it in addresses if not it.startswith(("127.", "[::1]"))]
        return sorted({int(it.rpartition(":")[2]) for it in remote})

    def call_all(self, url: str, flags: str) -> list[Result]:
        """Runs all CALLS at once, because each may take the whole timeout."""
        kvctl = f"ip netns exec kv9 kvctl --endpoints {url} {flags} --timeout 15s"
        jobs = [f"({kvctl} {call} && echo 0 || echo $?) &>/run/call-{at} &" for at, call in enumerate(CALLS)]
        outputs = self.guest.run(f"{' '.join(jobs)} wait; tail -n 50 /run/call-*")
        parts = [part.strip().rpartition("\n") for part in re.split(r"==> .* <==", outputs)[1:]]
        return [Result(int(code), output) for output, _, code in parts]

    def leaks_of_pages(self, url: str, flags: str) -> str:
        """The lines of HTTP answers with a planted name, or with keys, which the JSON API encodes."""
        flags += " --silent --max-time 60"
        curl = f"curl {flags} '{url}/{PATHS}' --next {flags} {RANGE} {url}/v3/kv/range"
        return self.attempt(f"{curl} | grep -aE '{SECRET}|\"kvs\"'").output

    def assert_calls_fail(self, url: str, flags: str, refusal: str) -> None:
        for call, first in zip(CALLS, self.call_all(url, flags), strict=True):
            results = [first]
            # Six handshakes at once can outlast the timeout in an emulated guest.
            for timeout in LONE_TIMEOUTS:
                if not re.search(refusal, results[-1].output) and re.search(LATE, results[-1].output):
                    kvctl = f"kvctl --endpoints {url} {flags} --timeout {timeout}"
                    results.append(self.attempt(f"{kvctl} {call}"))
            assert all(it.code in NOT_EXECUTED and SECRET not in it.output for it in results), (url, results)
            assert re.search(refusal, results[-1].output), (url, results)

    def assert_gets_nothing(self, ports: list[int], refusal: str = "") -> None:
        """`refusal` matches the answers of the node's port, which shows that the calls have arrived."""
        assert self.ports() == ports
        for port in ports:
            for scheme, flags in SCHEMES.items():
                url = f"{scheme}://kv1.example:{port}"
                self.assert_calls_fail(url, flags, refusal if (scheme, port) == ("https", 10001) else "")
                assert self.leaks_of_pages(url, flags) == "", url

    def assert_gets_no_link(self) -> None:
        """A node that would join first asks for the members, over a link."""
        flags = "--name intruder --initial-advertise-peer-urls 10.0.0.9:10001 --data-dir /tmp/intruder"
        output = self.attempt(f"kvserver --join kv1.example:10001 {flags} --insecure --dry-run").output
        assert re.search(r"(?m)^plan: (wait|refuse).*TLS", output)

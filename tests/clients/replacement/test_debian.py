"""A node starts as the unit of Debian's package etcd-server starts it."""

import json
import os
import re
import shlex
import socket

from processes import WAIT_SECONDS, Process, run, wait_for, with_mounts
from support import DEBIAN


def unit_values(name):
    unit = next(DEBIAN.glob("**/systemd/system/etcd.service")).read_text()
    return re.findall(rf"^{name}=(.*)$", unit.replace("%H", socket.gethostname()), re.MULTILINE)


def test_debian_unit(store, directory):
    assert unit_values("Type") == ["notify"]
    assert unit_values("EnvironmentFile") == ["-/etc/default/%p"]
    assert unit_values("ExecStart") == ["/usr/bin/etcd $DAEMON_ARGS"]
    assignments = unit_values("Environment")
    assignments += shlex.split((DEBIAN / "etc/default/etcd").read_text(), comments=True)
    variables = dict(assignment.split("=", 1) for assignment in assignments)
    # The package creates /var/lib/etcd.
    (directory / "lib" / "etcd").mkdir(parents=True)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, Process("node", directory) as node:
        systemd.bind(str(directory / "notify"))
        systemd.settimeout(WAIT_SECONDS)
        arguments = variables["DAEMON_ARGS"].split()
        node.command = with_mounts({"/var/lib": directory / "lib"}, str(store.program), *arguments)
        node.environment = {**variables, "PATH": os.defpath, "NOTIFY_SOCKET": systemd.getsockname()}
        node.launch()
        wait_for("READY=1", lambda: systemd.recv(4096).splitlines(), lambda it: b"READY=1" in it, pause=0)
        # The node serves from this message on, at etcdctl's default endpoint.
        socket.create_connection(("127.0.0.1", 2379), WAIT_SECONDS).close()
        run("etcdctl", "put", "key", "value")
        (member,) = json.loads(run("etcdctl", "member", "list", "--write-out=json"))["members"]
        assert member["name"] == variables["ETCD_NAME"]
        assert any((directory / "lib" / os.path.relpath(variables["ETCD_DATA_DIR"], "/var/lib")).iterdir())

"""`kvctl import` refuses the JSON of etcdctl, and names a command that imports it."""

import re

from conftest import control
from fleet import NativeNode
from processes import attempt, start_all


def test_the_refusal_names_a_command_that_works(kvserver, tmp_path):
    with control("etcd", tmp_path) as etcd, NativeNode("node", kvserver, tmp_path) as node:
        start_all([etcd, node])
        variables = [f"ETCDCTL_ENDPOINTS={etcd.client_url}", f"KVCTL_ENDPOINTS={node.address}"]

        def shell(line):
            line = line.replace("kvctl", f"{kvserver.program.with_name('kvctl')} --keyspace etcd")
            return attempt("env", *variables, "bash", "-c", line)

        def pairs(server):
            return [(it["key"], it.get("value")) for it in server.gateway.pairs()]

        etcd.gateway.call("lease/grant", ID=1, TTL=600)
        etcd.gateway.call("kv/put", key=b"a", value=b"text")
        etcd.gateway.call("kv/put", key=b"empty")
        etcd.gateway.call("kv/put", key=b"\xff", value=b"\0\x80", lease=1)
        for middle in ["jq -c '.kvs[]'", "jq -c '.kvs[1]'", "cat"]:
            refused = shell(f"etcdctl get --prefix '' -w json | {middle} | kvctl import")
            assert refused.returncode == 2 and "JSON of etcdctl" in refused.stderr, refused
            assert not pairs(node)
        imported = shell(re.search("`(etcdctl get .*)`", refused.stderr)[1])
        assert "ok keys=3 " in imported.stdout and "line 3 has a lease" in imported.stderr, imported
        assert pairs(node) == pairs(etcd)

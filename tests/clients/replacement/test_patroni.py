"""Patroni keeps its leader key in the store, through the JSON gateway."""

import pytest

from postgres import Patroni
from processes import wait_for


def enable_access_control(cluster):
    cluster.etcdctl("role", "add", "patroni")
    cluster.etcdctl("role", "grant-permission", "patroni", "readwrite", "/service/", "--prefix")
    cluster.etcdctl("user", "add", "patroni:patronipw")
    cluster.etcdctl("user", "grant-role", "patroni", "patroni")
    cluster.etcdctl("user", "add", "root:rootpw")
    cluster.etcdctl("auth", "enable")


@pytest.mark.parametrize("access", ["open", "auth"])
def test_patroni_failover(cluster, directory, access):
    cluster.start()
    etcd3 = {"hosts": [f"127.0.0.1:{member.client_port}" for member in cluster.nodes]}
    login = []
    if access == "auth":
        enable_access_control(cluster)
        etcd3 |= {"username": "patroni", "password": "patronipw"}
        login = ["--user", "patroni:patronipw"]

    def leader():
        return cluster.etcdctl(*login, "get", "/service/database/leader", "--print-value-only").strip()

    with Patroni("first", directory, etcd3) as first, Patroni("second", directory, etcd3) as second:
        first.start()
        wait_for("the first primary", first.is_primary)
        second.start()
        assert first.sql("create table orders as select 1 as id") == "SELECT 1"
        wait_for("the row on the replica", lambda: second.sql("select id from orders"), lambda it: it == "1")
        assert leader() == "first"
        assert not second.is_primary()

        first.crash()
        wait_for("the failover", second.is_primary)
        assert leader() == "second"
        wait_for("a write on the new primary", lambda: second.sql("insert into orders values (2)"))
        assert second.sql("select sum(id) from orders") == "3"

"""etcd's own alert rules, from its mixin, in a real Prometheus."""

import json
import re
from urllib.parse import quote

import _jsonnet

from processes import Process, get, wait_for
from support import DEBIAN, INSTALLED

MIXIN = INSTALLED / "mixin"
METRIC = r"\b(?:etcd_(?:server|network|disk|mvcc)|grpc_server|process)_\w+"


def alert_rules():
    source = "((import 'config.libsonnet') + (import 'alerts/alerts.libsonnet')).prometheusAlerts"
    return json.loads(_jsonnet.evaluate_snippet(str(MIXIN / "rules.jsonnet"), source))


class Prometheus(Process):
    def __init__(self, directory, cluster, rules):
        super().__init__("prometheus", directory, "/-/ready")
        targets = [{"targets": [member.address for member in cluster.nodes]}]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "etcd", "static_configs": targets}],
        }
        (directory / "rules.yml").write_text(json.dumps(rules))
        (directory / "prometheus.yml").write_text(json.dumps(config))
        self.command = [str(DEBIAN / "usr/bin/prometheus"), f"--config.file={directory}/prometheus.yml"]
        self.command += [f"--storage.tsdb.path={directory}/series", f"--web.listen-address={self.address}"]

    def query(self, expression):
        """Returns the labels of each series in the result."""
        answer = json.loads(get(self.port, f"/api/v1/query?query={quote(expression)}"))
        return [series["metric"] for series in answer["data"]["result"]]


def test_prometheus_no_leader(cluster, directory):
    rules = alert_rules()
    (rule,) = (rule for rule in rules["groups"][0]["rules"] if rule["alert"] == "etcdNoLeader")
    rule["for"] = "3s"
    firing = 'ALERTS{alertname="etcdNoLeader", alertstate="firing"}'
    cluster.start()
    with Prometheus(directory, cluster, rules) as prometheus:
        prometheus.start()
        wait_for("three members with a leader", lambda: prometheus.query("sum(etcd_server_has_leader) == 3"))
        assert prometheus.query(firing) == []

        survivor, *others = cluster.nodes
        for member in others:
            member.stop()
        alerts = wait_for("the alert", lambda: prometheus.query(firing))
        assert [alert["instance"] for alert in alerts] == [survivor.address]
        # The data is small, so no rule about its size may be pending.
        assert prometheus.query('ALERTS{alertname=~".*Database(Quota|HighFragmentation).*"}') == []

        others[0].start()
        wait_for("the end of the alert", lambda: prometheus.query(firing), lambda alerts: not alerts)


def test_prometheus_metric_names(cluster):
    """A member exports each metric that the rules and dashboards use."""
    used = {name for file in MIXIN.glob("*/*.libsonnet") for name in re.findall(METRIC, file.read_text())}
    assert "etcd_server_has_leader" in used
    cluster.start("--metrics", "extensive")
    cluster.etcdctl("put", "key", "value")
    first, _, last = cluster.nodes
    # etcd creates the series of failed sends at the first failure.
    last.stop()

    def missing():
        return used - set(re.findall(r"^\w+", get(first.port, "/metrics"), re.MULTILINE))

    wait_for("all metrics", missing, lambda names: not names)

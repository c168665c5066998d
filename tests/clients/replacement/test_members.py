"""The members of the store change beneath a running Kubernetes API server."""

import json
import os
import threading
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from fleet import NativeNode, set_peers
from kubernetes import ApiServer
from processes import Process, attempt, run, start_all, wait_for


class Writer(threading.Thread):
    """Creates one ConfigMap after another, and records the acknowledged ones."""

    def __init__(self, api):
        super().__init__(daemon=True)
        self.api, self.created, self.attempts, self.done = api, [], 0, threading.Event()

    def run(self):
        while not self.done.wait(0.05):
            self.attempts += 1
            name = f"map-{self.attempts}"
            if attempt(*self.api.kubectl_command("create", "configmap", name)).returncode == 0:
                self.created.append(name)

    def wait_for_more(self):
        before = len(self.created)
        wait_for("more writes", lambda: len(self.created) - before, lambda count: count > 3)


def test_upgrade_and_replacement_of_all_nodes(kvserver, directory):
    current = replace(kvserver, program=kvserver.program.resolve())
    earlier = os.environ.get("EARLIER_KVSERVER")
    with ExitStack() as stack:
        nodes = [stack.enter_context(NativeNode(f"n{number}", current, directory)) for number in range(1, 7)]
        old, new = nodes[:3], nodes[3:]
        urls = [node.client_url for node in nodes]
        kvctl = [current.program.with_name("kvctl"), "--endpoints", ",".join(node.address for node in nodes)]
        for node in old if earlier else []:
            node.store = replace(kvserver, program=Path(earlier))
        set_peers(old)
        start_all(old)
        # The API server does not follow the members, so it gets the future addresses too.
        api = stack.enter_context(ApiServer(directory, urls))
        api.start()
        watch = stack.enter_context(Process("watch", directory))
        watch.command = api.kubectl_command("get", "configmaps", "--watch", "--output=name")
        watch.command += ["--request-timeout=0"]
        watch.launch()
        writer = Writer(api)
        writer.start()
        stack.callback(writer.done.set)

        for node in old if earlier else []:
            writer.wait_for_more()
            node.store = current
            node.restart()

        for number, (gone, node) in enumerate(zip(old, new, strict=True), 1):
            writer.wait_for_more()
            change = ["member", "replace", str(number), f"new{number}", f"--peer-urls={node.address}"]
            added = json.loads(run(*kvctl, "--output=json", *change))
            node.unset("id", "peers")
            node.flags = added["start_command"].split()[1:]
            node.start()
            run(*kvctl, "member", "list", "--wait")
            assert gone.process.wait(timeout=30) == 0

        writer.wait_for_more()
        writer.done.set()
        writer.join()
        members = json.loads(run("etcdctl", "--endpoints", urls[-1], "member", "list", "--write-out=json"))
        assert [member["name"] for member in members["members"]] == ["new1", "new2", "new3"]
        stored = {item["metadata"]["name"] for item in api.read("configmaps")["items"]}
        assert stored >= set(writer.created)
        events = {f"configmap/{name}" for name in stored}
        wait_for("all events", lambda: events - set(watch.output().split()), lambda missing: not missing)
        assert api.is_running()
        print(f"{len(writer.created)} of {writer.attempts} writes were acknowledged")

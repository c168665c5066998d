"""The status page of clusters in which only some nodes hold each shard."""

import copy
import os
import re
import subprocess
from pathlib import Path

from playwright.sync_api import Locator, Page, expect

from fleet import Fleet, Node
from processes import COMMAND_SECONDS, wait_for
from test_page import MARKUP, edit_status, fact, visit

KEYS = 40


def column(page: Page, number: int) -> Locator:
    return page.locator(f"#holders td:nth-child({number})")


def put(node: Node, key: str, value: bytes) -> None:
    """Writes a native key, whose value may be too large for a command line."""
    command = [node.store.program.with_name("kvctl"), f"--endpoints={node.address}", "put", key, "-"]
    subprocess.run(command, input=value, check=True, timeout=COMMAND_SECONDS)


def wait_for_absence(node: Node) -> None:
    """The page shows a refused connection at once, but moves begin for two more election timeouts."""
    wait_for("a member that is down", lambda: node.kvctl("placement"), lambda text: ",down" in text)


def test_the_page_follows_the_moves(cluster: Fleet, page: Page, tmp_path: Path) -> None:
    first = cluster.found(3, zones="abc")
    for key in range(KEYS):
        put(first, str(key), os.urandom(1_000_000))
    first.kvctl("snapshot")
    # After a restart the logs begin at the snapshots, so a move copies tables.
    for node in cluster.nodes:
        node.restart()
    visit(page, first)
    expect(page.locator("#holders")).to_be_hidden()
    first.kvctl("placement", "set", "--replicas=3")
    first.kvctl("placement", "pause")
    slow = tmp_path / "slow.toml"
    slow.write_text(f"node.join_bytes_per_s = {1 << 20}")
    cluster.add_member(cluster.native_node("fourth"), "--zone=a", f"--config={slow}")
    verdict = page.locator("#verdict strong")
    expect(verdict).to_have_text("Placement paused")
    expect(column(page, 1)).to_have_text(["a", "a", "b", "c"])
    expect(column(page, 3)).to_have_text(["4", "0", "4", "4"])

    second = cluster.nodes[1]
    second.stop()
    expect(column(page, 2)).to_have_text(["Node 1", "Node 4", "Node 2 down", "Node 3"])
    for node in first, cluster.nodes[2]:
        wait_for_absence(node)
    first.kvctl("placement", "resume")
    expect(page.locator("#verdict")).to_contain_text("2 blocked moves: member 2 is down.")
    cells = page.locator("#moves tr:first-child td")
    expect(cells).to_have_text([re.compile(r"shard \d"), "node 1", "node 4", "blocked", "member 2 is down"])

    second.start()
    expect(column(page, 5).nth(1)).to_contain_text(re.compile(r"arriving \d+ %"))
    expect(column(page, 5).first).to_contain_text("leaving")
    expect(verdict).to_have_text("Moving shards")
    expect(page.locator("body:not(:has(.badge.warn, .badge.bad)) #moves")).to_contain_text("% copied")
    expect(page.get_by_text("Repairs")).to_be_hidden()
    expect(fact(page, "Keys")).to_have_text(str(KEYS))

    first.kvctl("placement", "--wait")
    visit(page, cluster.nodes[3])
    expect(verdict).to_have_text("Healthy")
    expect(column(page, 3)).to_have_text(["2", "2", "4", "4"])
    expect(page.locator("#holders .leader")).to_have_count(4)
    expect(page.locator("#moves:visible, .badge.warn, .badge.bad")).to_have_count(0)

    visit(page, first)
    second.stop()
    cluster.nodes[3].stop()
    expect(page.locator("#verdict")).to_contain_text("no leader of 2 shards on other nodes")
    expect(verdict).to_have_text("Partly unavailable")
    expect(fact(page, "Keys")).to_have_text(str(KEYS))


def test_keys_count_once_beyond_the_listed_shards(cluster: Fleet, page: Page) -> None:
    first = cluster.found(4, shards=80)
    first.kvctl("placement", "set", "--replicas=3")
    first.kvctl("placement", "--wait")
    for key in range(KEYS):
        first.kvctl("put", str(key), "value")
    first.gateway.call("kv/put", key=b"key")
    visit(page, first)
    expect(fact(page, "Keys")).to_have_text([str(KEYS), "1"])
    expect(column(page, 3)).to_have_text(["60"] * 4)
    expect(page.locator("#verdict strong")).to_have_text("Healthy")


def test_sixteen_nodes_fit_the_window(cluster: Fleet, page: Page) -> None:
    first = cluster.found(3, shards=48)
    first.kvctl("placement", "set", "--replicas=3")
    status = edit_status(page, first)
    placement = status["placement"]
    status["nodes"] = [{**copy.deepcopy(status["nodes"][0]), "id": n, "name": ""} for n in range(1, 17)]
    placement["zones"] = {n: f"eu-west-1{'dabc'[n % 4]}" for n in range(1, 17)}
    for shard, row in enumerate(placement["shards"]):
        row.update(holders=[(shard + n) % 16 + 1 for n in range(3)], leader=shard % 16 + 1)
    placement["moves"] = [{"shard": 0, "from": [1], "to": [5], "state": "blocked", "reason": MARKUP}] * 100
    visit(page, first)
    expect(column(page, 3)).to_have_text(["9"] * 16)
    expect(page.locator("#moves")).to_contain_text("88 more")
    expect(page.locator("img, i")).to_have_count(0)
    page.get_by_text("empty groups").click()
    assert page.locator(".panel").evaluate_all("all => all.every(it => it.scrollWidth <= it.clientWidth)")
    page.set_viewport_size({"width": 320, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 320

"""Kills the source, the destination and the controller in each step of a move.

A kill counts only if the nodes report the step just before it, and the survivors still do after it.
"""

from collections.abc import Sized
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import product
from typing import Any

from distribkv.v1 import kv_pb2

from fleet import Node
from processes import SHORT_PAUSE, wait_for

from .zoned_cluster import ZonedCluster, shards_with_files

VOTING = [kv_pb2.ReplicaStatus.FOLLOWER, kv_pb2.ReplicaStatus.CANDIDATE, kv_pb2.ReplicaStatus.LEADER]


class Step(Enum):
    LISTED = "the catalog lists the destination, which has no data"
    COPYING = "the destination fetches the tables"
    COPIED = "the destination has the tables, but no vote"
    PROMOTED = "both vote"
    DEMOTED = "the source has lost its vote"
    UNLISTED = "the catalog has dropped the source, which still has its files"


class Victim(Enum):
    SOURCE = "source"
    DESTINATION = "destination"
    CONTROLLER = "controller"


@dataclass
class Move:
    shard: int
    source: Node
    destination: Node

    def step(self, replicas: dict[Node, Any]) -> Step | None:
        """None if a node has not answered, or the move has ended."""
        if None in replicas.values() or self.shard not in replicas[self.source]:
            return None
        old, new = replicas[self.source][self.shard], replicas[self.destination].get(self.shard)
        if new and new.fetch_bytes_total:
            return Step.COPYING
        if not new or not new.applied_index:
            return Step.LISTED
        if new.role not in VOTING:
            return Step.COPIED
        return Step.PROMOTED if old.role in VOTING else Step.DEMOTED


def is_shorter(moves: Sized, than: Sized) -> bool:
    return len(moves) < len(than)


class MoveKills:
    def __init__(self, cluster: ZonedCluster) -> None:
        self.cluster = cluster
        self.missing = set(product(Step, Victim))
        self.count = 0

    def until_moves_end(self) -> None:
        moves = wait_for("a move", lambda: self.cluster.placement().moves, pause=SHORT_PAUSE)
        # Each move has its own time limit.
        while moves:
            pause = SHORT_PAUSE if self.missing else 10 * SHORT_PAUSE
            moves = wait_for("fewer moves", self._poll, partial(is_shorter, than=moves), pause=pause)

    def _poll(self) -> Any:
        """Kills a node if that is due. Returns the remaining moves."""
        view, node = self.cluster.placement(), self.cluster.member
        running = [it for it in view.moves if it.state == it.RUNNING and it.HasField("shard")]
        if self.missing and running and running[0].destinations and view.shared.leader:
            move = Move(running[0].shard, node(running[0].sources[0]), node(running[0].destinations[0]))
            self._try_kill(move, node(view.shared.leader))
        return view.moves

    def _try_kill(self, move: Move, controller: Node) -> None:
        victims = {Victim.SOURCE: move.source, Victim.DESTINATION: move.destination}
        replicas = {node: self.cluster.replicas_of(node) for node in victims.values()}
        if controller not in replicas:
            victims = {Victim.CONTROLLER: controller} | victims
        step = move.step(replicas)
        for victim, node in victims.items():
            if step and (step, victim) in self.missing:
                node.kill()
                replicas |= {it: self.cluster.replicas_of(it) for it in replicas if it is not node}
                is_hit = move.step(replicas) == step and self._is_listed(move)
            elif step == Step.DEMOTED and (Step.UNLISTED, victim) in self.missing:
                step, is_hit = Step.UNLISTED, self._kill_before_deletion(move, node)
            else:
                continue
            print(f"shard {move.shard}, {step.name}: killed {node.name}, the {victim.value}; hit: {is_hit}")
            self.count += 1
            if is_hit:
                self.missing.remove((step, victim))
            assert node.try_start() or "was removed from its cluster" in node.output(), node.output()
            return

    def _kill_before_deletion(self, move: Move, node: Node) -> bool:
        """The deletion is too quick to be observed, so the source is suspended before it."""
        with move.source.paused():
            wait_for("the end of the move", lambda: not self._is_listed(move), pause=SHORT_PAUSE)
            node.kill()
            return move.shard in shards_with_files(move.source)

    def _is_listed(self, move: Move) -> bool:
        row = self.cluster.placement(without=move.source).shards[move.shard]
        return self.cluster.number_of(move.source) in row.leaving

"""The log. It never has the message of a failure, because a node may quote a key there."""

import logging

from ._status import AttemptError
from ._wire import pb

logger = logging.getLogger("distribkv")
logger.addHandler(logging.NullHandler())

REASON_NAMES = {number: name for name, number in vars(pb).items() if name.startswith("REASON_") and number}


def event(level: int, name: str, **fields: object) -> None:
    if logger.isEnabledFor(level):
        known = {field: value for field, value in fields.items() if value not in (None, "")}
        text = " ".join(f"{field}={value}" for field, value in known.items())
        logger.log(level, "%s %s", name, text)


def fields_of(failure: AttemptError) -> dict[str, object]:
    return {
        "endpoint": failure.address,
        "method": failure.method,
        "code": failure.code.name,
        "reason": REASON_NAMES.get(failure.reason),
    }


def retrying(failure: AttemptError, shard: int | None) -> None:
    if not failure.is_disconnect:
        event(logging.DEBUG, "retrying", **fields_of(failure), shard=shard)


def node_lost(address: str, failure: AttemptError) -> None:
    event(logging.INFO, "node lost", **fields_of(failure) | {"endpoint": address})


def foreign_tag() -> None:
    logger.warning("a guarded key lacks the tag of its lock")


def adopted(endpoint: str, instance: int) -> None:
    event(logging.INFO, "adopted a new cluster", endpoint=endpoint, instance=instance)

"""The results of calls, and the parts of a transaction."""

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Literal

# A key or a value. A `str` is stored as UTF-8.
Data = str | bytes | bytearray | memoryview
# A time to live. A number counts seconds.
Duration = float | timedelta
Comparison = Literal["==", "!=", "<", ">"]


@dataclass(slots=True)
class KeyValue:
    """A stored key. `version` counts its changes from 1, and the revisions are those of its shard."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


@dataclass(slots=True)
class Conditional:
    """A result that is false after a failed comparison."""

    succeeded: bool

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(slots=True)
class PutResult(Conditional):
    """If the put has succeeded, `revision` is the key's new mod revision.

    `previous` is the key before the put, with `return_previous` or after a failed comparison.
    """

    revision: int
    version: int
    previous: KeyValue | None


@dataclass(slots=True)
class AppendResult(Conditional):
    """`length` is the current length of the value, in bytes."""

    revision: int
    version: int
    length: int


@dataclass(slots=True)
class DeleteResult(Conditional):
    """`succeeded` is false only after a failed comparison. `previous` is as in `PutResult`."""

    revision: int
    existed: bool
    previous: KeyValue | None


@dataclass(slots=True)
class TtlResult:
    """`ttl` is the remaining time in seconds, or None if the key does not expire."""

    ttl: float | None
    kv: KeyValue


@dataclass(slots=True)
class TxnResult(Conditional):
    """`succeeded` is true if `then` was applied. `results` has one element for each applied operation."""

    revision: int
    results: list[KeyValue | PutResult | AppendResult | DeleteResult | None]


@dataclass(frozen=True)
class Condition:
    """A missing key has the version and the revisions 0, and each condition on its value is false."""

    key: Data
    target: Literal["value", "version", "create_revision", "mod_revision"]
    comparison: Comparison
    operand: Data | int

    @staticmethod
    def absent(key: Data) -> Condition:
        return Condition(key, "version", "==", 0)

    @staticmethod
    def exists(key: Data) -> Condition:
        return Condition(key, "version", ">", 0)

    @staticmethod
    def value(key: Data, comparison: Comparison, value: Data) -> Condition:
        return Condition(key, "value", comparison, value)

    @staticmethod
    def version(key: Data, comparison: Comparison, version: int) -> Condition:
        return Condition(key, "version", comparison, version)

    @staticmethod
    def create_revision(key: Data, comparison: Comparison, revision: int) -> Condition:
        return Condition(key, "create_revision", comparison, revision)

    @staticmethod
    def mod_revision(key: Data, comparison: Comparison, revision: int) -> Condition:
        return Condition(key, "mod_revision", comparison, revision)


@dataclass(frozen=True)
class Get:
    """A get in a transaction. Its result is a `KeyValue` or None."""

    key: Data


@dataclass(frozen=True)
class Put:
    """A put in a transaction."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: Duration | None = None
    return_previous: bool = False


@dataclass(frozen=True)
class Append:
    """An append in a transaction."""

    key: Data
    value: Data


@dataclass(frozen=True)
class Delete:
    """A delete in a transaction."""

    key: Data
    _: KW_ONLY
    return_previous: bool = False


TxnOperation = Get | Put | Append | Delete

"""The methods and the limits of the API."""

from collections.abc import Callable, Sequence
from typing import NamedTuple
from zlib import crc32

from . import _generated

pb = _generated

SLOTS = 16_384
KEY_BYTES_MAX = 4096
BATCH_OPERATIONS_MAX = 512
# Both leave room for the request id.
BATCH_BYTES_MAX = (64 << 10) - 64
OPERATION_BYTES_MAX = (4 << 20) - 64
PAGE_BYTES = 1 << 20
OPEN_BRACE = ord("{")


def tag_of(key: bytes) -> bytes:
    """A key without a tag is its own."""
    tag, brace, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and brace else key


def slot_of(key: bytes) -> int:
    return crc32(tag_of(key) if OPEN_BRACE in key else key) % SLOTS


class Method[R](str):
    """The path of a method, with the parser of its answer."""

    parse: Callable[[bytes], R]


def method[R](path: str, parse: Callable[[bytes], R]) -> Method[R]:
    typed: Method[R] = Method(path)
    typed.parse = parse
    return typed


class Page(NamedTuple):
    kvs: Sequence[pb.KeyValue]
    has_ended: bool


def parse_page(data: bytes) -> Page:
    """Parses the concatenated first messages of a Scan."""
    kvs = pb.ScanResponse.FromString(data).kvs
    return Page(kvs, has_ended=len(data) < PAGE_BYTES or not kvs)


def is_full_page(data: bytes) -> bool:
    return len(data) >= PAGE_BYTES and not parse_page(data).has_ended


AUTHENTICATE = method("/etcdserverpb.Auth/Authenticate", pb.AuthenticateResponse.FromString)
IDENTIFY = method("/distribkv.v1.Cluster/Identify", pb.IdentifyResponse.FromString)
SHARDS = method("/distribkv.v1.Cluster/Shards", pb.ShardsResponse.FromString)
FEATURES = method("/distribkv.v1.Cluster/Features", pb.FeaturesResponse.FromString)
SHARD_BATCH = method("/distribkv.v1.KV/ShardBatch", pb.ShardBatchResponse.FromString)
# A batch of reads whose answer must begin within the timeout, and end within `DOWNLOAD_TIMEOUTS` of them.
# It equals SHARD_BATCH, so a channel that cannot see the beginning treats it as that.
DOWNLOAD = method(SHARD_BATCH, SHARD_BATCH.parse)
DOWNLOAD_TIMEOUTS = 2
SCAN = method("/distribkv.v1.KV/Scan", parse_page)
WAIT = method("/distribkv.v1.KV/Wait", pb.GetResponse.FromString)
OPEN = method("/distribkv.v1.Session/Open", pb.OpenSessionResponse.FromString)
KEEP_ALIVE = method("/distribkv.v1.Session/KeepAlive", pb.KeepAliveResponse.FromString)
CLOSE = method("/distribkv.v1.Session/Close", pb.CloseSessionResponse.FromString)
UNARY: list[str] = [AUTHENTICATE, IDENTIFY, SHARDS, FEATURES, SHARD_BATCH, WAIT, OPEN, KEEP_ALIVE, CLOSE]

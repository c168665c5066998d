"""The messages of the API. Their descriptor pool is private, so they collide with no other package's."""

from types import SimpleNamespace
from typing import Any

from google.protobuf import descriptor_pb2, message_factory

from ._generated import DESCRIPTOR

# The classes are built at run time, so a type checker does not know their fields.
Message = Any

_file = descriptor_pb2.FileDescriptorProto.FromString(DESCRIPTOR)
_classes = message_factory.GetMessages([_file])
pb = SimpleNamespace(
    **{name.rpartition(".")[2]: message for name, message in _classes.items()},
    **{value.name: value.number for enum in _file.enum_type for value in enum.value},
)

AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
IDENTIFY = "/distribkv.v1.Cluster/Identify"
SHARDS = "/distribkv.v1.Cluster/Shards"
FEATURES = "/distribkv.v1.Cluster/Features"
SHARD_BATCH = "/distribkv.v1.KV/ShardBatch"
SCAN = "/distribkv.v1.KV/Scan"
OPEN = "/distribkv.v1.Session/Open"
KEEP_ALIVE = "/distribkv.v1.Session/KeepAlive"
CLOSE = "/distribkv.v1.Session/Close"

RESPONSES = {
    AUTHENTICATE: pb.AuthenticateResponse,
    IDENTIFY: pb.IdentifyResponse,
    SHARDS: pb.ShardsResponse,
    FEATURES: pb.FeaturesResponse,
    SHARD_BATCH: pb.ShardBatchResponse,
    OPEN: pb.OpenSessionResponse,
    KEEP_ALIVE: pb.KeepAliveResponse,
    CLOSE: pb.CloseSessionResponse,
}

SLOTS = 16_384
KEY_BYTES_MAX = 4096
BATCH_OPERATIONS_MAX = 512
# Both leave room for the request id.
BATCH_BYTES_MAX = (64 << 10) - 64
OPERATION_BYTES_MAX = (4 << 20) - 64

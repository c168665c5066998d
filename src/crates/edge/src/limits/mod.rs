//! The limits of a core's gRPC server: connections, streams, bytes and timeouts. This is the bottom layer.
//!
//! `tuning/gates.md` has the table of all gates in the order in which a Put meets them, each with what it
//! protects, its setting, the client's error and its metric.
//!
//! | module | content |
//! |---|---|
//! | [`budget`] | the bytes in flight of a connection, a keyspace and a core |
//! | `backlog` | the bytes that are stuck in the connections of a keyspace |
//! | `pool` | memory that all cores share |
//! | `rate_limit`, `meter` | a keyspace's limits on calls and bytes a second; the counters of its work |
//! | `snapshot_turns` | the order in which etcd snapshots run |
//! | `per_keyspace` | the rate limiters and snapshot queues by keyspace |
//!
//! A created keyspace gets a [`Share`](distribkv_shard::share::Share) of what the others leave.
//!
//! Invariants:
//! - The limits that are announced to clients are enforced, except for reduced initial windows.
//! - Everything that a client can make the server store is limited here, in [`distribkv_state::kv::Limits`],
//!   or by the memory of the node (see `scope::memory`).
//!
//! The limits of keys and values belong to the state machine.

use std::time::Duration;

use distribkv_base::http2::frame::HEAD_BYTES;

mod per_keyspace;
pub(crate) mod pool;
pub mod budget;
pub(crate) mod backlog;
pub(crate) mod rate_limit;
pub(crate) mod snapshot_turns;
pub(crate) mod meter;

/// The limits of a core's gRPC server. [`EdgeLimits::DEFAULT`] has the defaults, which are also listed for
/// each field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EdgeLimits {
    /// Connections of one core. Further clients get a GOAWAY with the reason. 4096; a node derives it from
    /// its memory and its limit on open files.
    pub connections_max: usize,
    /// Connections of one listener that have not sent enough bytes yet to tell a client from a peer. A
    /// further connection waits in the kernel's backlog, or replaces the oldest one if that was silent for
    /// a second. They may also use 4096 of the places that `connections_max` has left. 1024.
    pub handshakes_max: usize,
    /// Open streams of one connection, as announced in SETTINGS. Further streams are refused. Long-lived
    /// calls, such as Watch and Lock, raise the announced limit. 1024.
    pub streams_max: u32,
    /// The decoded size of a request's headers, in bytes. 16 KiB.
    pub header_list_bytes_max: u32,
    /// The size of the HPACK dynamic table for request headers, in bytes. 4 KiB.
    pub header_table_bytes_max: u32,
    /// The largest frame that a client may send, in bytes. 16 KiB, the smallest limit that HTTP/2 allows.
    pub frame_bytes_max: u32,
    /// One message in either direction, in bytes. The length prefix is checked before the message is
    /// buffered. 4 MiB.
    pub message_bytes_max: usize,
    /// The flow control window of a stream, in bytes. Streams start with less if their core has many
    /// connections, or if requests wait for memory. 1 MiB.
    pub stream_window_bytes: u32,
    /// The flow control window of a connection, in bytes. 4 MiB.
    pub connection_window_bytes: u32,
    /// The most unread bytes of a connection, if paused streams use up most of its window. The window is
    /// then extended up to this limit, so that other calls can continue. Extensions count as bytes in
    /// flight, so that the unread bytes of a core never exceed the windows of its connections plus
    /// `core_bytes_max`. 8 MiB.
    pub connection_unread_bytes_max: u32,
    /// The output buffer of a connection, in bytes. Above this size its streams wait. Above twice this size
    /// the connection is not read. 256 KiB.
    pub connection_send_bytes_max: usize,
    /// Bytes in flight on one connection: messages from their arrival until they are answered, and
    /// extensions of its window. 16 MiB. A call of the etcd API raises it to a quarter of the core's limit.
    pub connection_bytes_max: usize,
    /// Bytes in flight on all connections of a core. 256 MiB, or less on a node with little memory.
    pub core_bytes_max: usize,
    /// Remembered streams that the server has reset, so that frames that were already under way are no
    /// error. 1024.
    pub reset_streams_max: usize,
    /// Streams that a client reset before their tasks ran. At this number the connection is not read until
    /// the tasks have ended. 64.
    pub pending_reset_streams_max: usize,
    /// Stream errors of a client, minus its successful calls since. One more closes the connection. 256.
    pub error_resets_max: usize,
    /// Unanswered operations of one Pipeline. At this number the stream is not read. An Exchange refuses
    /// further items instead. 1024.
    pub pipeline_operations_max: usize,
    /// Bytes of the unanswered operations and unsent answers of one Pipeline, or of the unsent answers
    /// of one Exchange. At this size the stream is not read. 4 MiB.
    pub pipeline_bytes_max: usize,
    /// Keys in one page of a Scan. 4096.
    pub scan_keys_max: u32,
    /// Bytes of keys and values in one page of a Scan. The last pair may exceed it. 1 MiB.
    pub scan_bytes_max: usize,
    /// Shards that one Scan reads concurrently. 16.
    pub scan_parallel_max: usize,
    /// Concurrent backups of one core. Further ones are refused. Each backup keeps a table's file on disk.
    /// Snapshots of the etcd API do not count. 4.
    pub backups_max: usize,
    /// The time from the accept until the first bytes show whether the connection is a client or a peer,
    /// and then again until the client's SETTINGS. Waiting for the node's part of a TLS handshake does not
    /// count. 10 s.
    pub handshake_timeout: Duration,
    /// A connection without streams is closed after this time. 15 min.
    pub idle_timeout: Duration,
    /// A connection gets a keepalive ping after one to two intervals without activity. Activity is received
    /// data, or sent data that had to wait for room in the socket. 30 s.
    pub keepalive_interval: Duration,
    /// A connection is closed if it shows no activity for this time after the ping. 20 s.
    pub keepalive_timeout: Duration,
    /// At the end of a connection, the time that the server waits for the client to close it. 1 s.
    pub close_timeout: Duration,
    /// The bytes that are read and discarded during this time: twice the amount that a client can have sent
    /// with all windows full. 8 MiB.
    pub close_read_bytes_max: usize,
    /// The timeout of a unary call, an operation of a Pipeline or a page of a Scan, if the client sets
    /// none. 10 s.
    pub deadline_default: Duration,
    /// An answer is dropped if the client accepts none of it for this time. This is about as long as the
    /// limit for a silent connection. 60 s.
    pub stall_timeout: Duration,
    /// The longest timeout of a call. Longer ones are reduced to it. 1 h.
    pub deadline_max: Duration,
    /// HTTP/1 connections of one core, in addition to `connections_max`. Further clients get a 503. 128.
    pub http_connections_max: usize,
    /// The time for an HTTP/1 client to send a request, and again to receive the response. 10 s.
    pub http_timeout: Duration,
    /// An HTTP/1 connection is closed after this time without a request. 2 min.
    pub http_idle_timeout: Duration,
}

impl EdgeLimits {
    /// The default limits.
    pub const DEFAULT: Self = Self {
        connections_max: 4096,
        handshakes_max: 1024,
        streams_max: 1024,
        header_list_bytes_max: 16 << 10,
        header_table_bytes_max: 4 << 10,
        frame_bytes_max: 16 << 10,
        message_bytes_max: 4 << 20,
        stream_window_bytes: 1 << 20,
        connection_window_bytes: 4 << 20,
        connection_unread_bytes_max: 8 << 20,
        connection_send_bytes_max: 256 << 10,
        connection_bytes_max: 16 << 20,
        core_bytes_max: 256 << 20,
        reset_streams_max: 1024,
        pending_reset_streams_max: 64,
        error_resets_max: 256,
        pipeline_operations_max: 1024,
        pipeline_bytes_max: 4 << 20,
        scan_keys_max: 4096,
        scan_bytes_max: 1 << 20,
        scan_parallel_max: 16,
        backups_max: 4,
        handshake_timeout: Duration::from_secs(10),
        idle_timeout: Duration::from_secs(15 * 60),
        keepalive_interval: Duration::from_secs(30),
        keepalive_timeout: Duration::from_secs(20),
        close_timeout: Duration::from_secs(1),
        close_read_bytes_max: 8 << 20,
        deadline_default: Duration::from_secs(10),
        stall_timeout: Duration::from_secs(60),
        deadline_max: Duration::from_secs(3600),
        http_connections_max: 128,
        http_timeout: Duration::from_secs(10),
        http_idle_timeout: Duration::from_secs(120),
    };

    /// The defaults for this number of connections. The other limits on sockets shrink with it.
    #[doc(hidden)]
    #[must_use]
    pub fn for_connections(connections_max: usize) -> Self {
        let http_connections_max = (connections_max / 32).clamp(8, Self::DEFAULT.http_connections_max);
        Self {
            connections_max,
            http_connections_max: http_connections_max.min(connections_max),
            handshakes_max: (connections_max / 4).clamp(1, Self::DEFAULT.handshakes_max),
            ..Self::DEFAULT
        }
    }

    /// The accepted sockets of one core in any state, apart from admitted links. Further connections wait in
    /// the kernel's backlog.
    #[doc(hidden)]
    #[must_use]
    pub const fn sockets_max(&self) -> usize {
        self.connections_max.saturating_add(self.http_connections_max).saturating_add(self.spare_sockets())
    }

    /// The sockets that remain for handshakes and refusals when clients have taken all connections.
    pub(crate) const fn spare_sockets(&self) -> usize {
        self.handshakes_max.div_ceil(4)
    }

    /// Whether the limits are compatible with each other.
    #[must_use]
    pub const fn is_consistent(&self) -> bool {
        let windows = self.stream_window_bytes <= self.connection_window_bytes
            && self.connection_window_bytes <= self.connection_unread_bytes_max
            && self.connection_unread_bytes_max <= i32::MAX as u32;
        let bytes = self.connection_bytes_max >= self.message_bytes_max
            && self.core_bytes_max >= self.connection_bytes_max
            && self.pipeline_bytes_max > 0
            && self.message_bytes_max <= u32::MAX as usize;
        let frames = self.frame_bytes_max >= 16 << 10 && self.frame_bytes_max < 16 << 20;
        let counts = self.connections_max > 0
            && self.connection_send_bytes_max > HEAD_BYTES
            && self.pending_reset_streams_max > 0
            && self.handshakes_max > 0
            && self.streams_max > 0
            && self.pipeline_operations_max > 0
            && self.scan_keys_max > 0
            && self.scan_parallel_max > 0;
        windows && bytes && frames && counts && self.scan_bytes_max < self.message_bytes_max / 2
    }
}

const _: () = assert!(EdgeLimits::DEFAULT.is_consistent(), "the default limits contradict each other");

impl Default for EdgeLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

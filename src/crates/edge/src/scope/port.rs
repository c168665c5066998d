//! What a listener serves. By default a node has one port for everything; etcd's settings separate them.

use crate::connection::protocol::Protocol;

/// The services of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Clients and the links of other nodes.
    #[default]
    All,
    /// gRPC and everything of `Http`.
    Clients,
    /// The JSON gateway, the status page and everything of `Metrics`.
    Http,
    /// Metrics, probes and the version.
    Metrics,
    /// The links of other nodes.
    Peers,
}

impl Role {
    pub(crate) fn serves(self, protocol: Protocol) -> bool {
        match protocol {
            Protocol::Preamble => self.serves_grpc(),
            Protocol::Http1 | Protocol::Http2 => self != Self::Peers,
            Protocol::Other => matches!(self, Self::All | Self::Peers),
            Protocol::Tls => true,
        }
    }

    pub(crate) fn serves_grpc(self) -> bool {
        matches!(self, Self::All | Self::Clients)
    }

    /// The reason for a connection that is not served.
    pub(crate) fn refusal(self) -> &'static str {
        match self {
            Self::All | Self::Clients => "this port serves only clients (--listen-client-urls)",
            Self::Http => "this port serves only JSON, pages and probes (--listen-client-http-urls)",
            Self::Metrics => "this port serves only metrics and probes (--listen-metrics-urls)",
            Self::Peers => "this port serves only other nodes (--listen-peer-urls)",
        }
    }
}

/// The settings of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Port {
    pub role: Role,
    /// Whether clients may use plain text although the node has a certificate for them.
    pub allows_plain_text: bool,
}

/// The listener that a connection has used.
#[derive(Clone, Copy)]
pub(crate) struct Entrance {
    pub(crate) port: Port,
    /// Its port in the catalog, if it selects a created keyspace.
    pub(crate) keyspace: Option<u16>,
}

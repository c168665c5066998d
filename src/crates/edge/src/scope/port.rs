//! What a listener serves. By default a node has one port for everything; etcd's settings separate them.

use std::io;
use std::net::{SocketAddr, TcpListener};

use distribkv_cluster::members::Catalog;
use distribkv_env::os::net::{BoundSocket, Sharing};

/// The backlog of each listener: room for the clients that reconnect after a restart. The kernel lowers it to
/// `net.core.somaxconn`.
pub(crate) const BACKLOG: i32 = 4096;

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
    #[must_use]
    pub fn serves_keys(self) -> bool {
        matches!(self, Self::All | Self::Clients | Self::Http)
    }

    #[must_use]
    pub fn serves_links(self) -> bool {
        matches!(self, Self::All | Self::Peers)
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
    /// Whether the operator lets other hosts in without credentials, as clients and as nodes.
    pub is_open_to_clients: bool,
    pub is_open_to_links: bool,
}

/// Whether only this host can reach a listener with this address.
#[must_use]
pub fn is_local(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// The listener that a connection has used.
#[derive(Clone, Copy)]
pub(crate) struct Entrance {
    pub(crate) port: Port,
    /// Its port in the catalog, if it selects a created keyspace.
    pub(crate) keyspace: Option<u16>,
    /// Whether only this host can reach it.
    pub(crate) is_local: bool,
}

impl Entrance {
    pub(crate) fn new(listener: &TcpListener, port: Port, keyspace: Option<u16>) -> Self {
        let is_local = match listener.local_addr() {
            Ok(address) => is_local(&address),
            // The error for the address of a Unix socket.
            Err(error) => error.kind() == io::ErrorKind::InvalidInput,
        };
        Self { port, keyspace, is_local }
    }
}

/// How a node serves the ports of keyspaces.
#[derive(Clone, Debug, Default)]
pub struct KeyspacePorts {
    /// The addresses of its other listeners. Keyspaces use the hosts of those that serve gRPC.
    pub addresses: Vec<(SocketAddr, Port)>,
    /// The number that it adds to each port.
    pub offset: u16,
    /// The most keyspaces that its limit on open files allows.
    pub keyspaces_max: Option<usize>,
}

impl KeyspacePorts {
    /// Checks that this node could serve a keyspace with this name and port.
    pub(crate) fn check(&self, catalog: &Catalog, name: &str, port: Option<u16>) -> Result<(), String> {
        let all = catalog.keyspaces();
        let is_full = |max: &usize| all.named(name).is_none() && all.all().len() >= *max;
        if let Some(max) = self.keyspaces_max.filter(is_full) {
            return Err(format!("its limit on open files allows {max} keyspaces: raise it (LimitNOFILE)"));
        }
        // The catalog has a better message for the port of another keyspace.
        let is_free = |port: &u16| all.all().iter().all(|it| it.settings.port != Some(*port));
        port.filter(is_free).map_or(Ok(()), |port| self.bind(port).map(drop))
    }

    /// Listens on the port of a keyspace, once on each host.
    pub(crate) fn bind(&self, port: u16) -> Result<Vec<(TcpListener, Port)>, String> {
        let port = port
            .checked_add(self.offset)
            .ok_or_else(|| format!("port {port} plus {} is too high", self.offset))?;
        let mut wanted = self.addresses.clone();
        wanted.retain(|(_, settings)| matches!(settings.role, Role::All | Role::Clients));
        // The first one wins: a wildcard that covers the others, and a listener that requires TLS.
        wanted.sort_by_key(|(it, settings)| {
            (!it.ip().is_unspecified(), it.is_ipv4(), settings.allows_plain_text, settings.is_open_to_clients)
        });
        let (mut hosts, mut listeners) = (Vec::new(), Vec::new());
        for (mut address, settings) in wanted {
            address.set_port(port);
            let covers = |it: &SocketAddr| {
                *it == address || (it.ip().is_unspecified() && (it.is_ipv6() || address.is_ipv4()))
            };
            if hosts.iter().any(covers) {
                continue;
            }
            let bound = BoundSocket::bind(address, Sharing::FirstAlone).and_then(|it| it.listen(BACKLOG));
            let listener = bound.map_err(|error| match error.kind() {
                io::ErrorKind::AddrInUse => format!("{address} is in use"),
                _ => format!("cannot listen on {address}: {error}"),
            })?;
            hosts.push(address);
            listeners.push((listener, Port { role: Role::Clients, ..settings }));
        }
        if listeners.is_empty() {
            Err("this node serves clients on no TCP address".into())
        } else {
            Ok(listeners)
        }
    }
}

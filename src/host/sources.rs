//! Reaches a member whose host name still resolves to its former IP address, or to none.
//!
//! Links carry parcels in one direction, so such a member could send, but would get no answers. Its source is
//! the IP address that its own links come from. A node connects there if the name fails.
//!
//! Invariants:
//! - A source is known only while an admitted link from it is open.
//! - It replaces only the IP address. TLS checks the listed name, and the handshake decides who is there.
//! - Behind a proxy or NAT, any process may listen at a source. So a failed handshake there is not reported,
//!   and the next attempt uses only the name.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::host_and_port;
use distribkv_edge::connection::transport::TcpIo;
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use futures_lite::future::or;

use crate::host::connector::Connector;

/// How long a name has for its connection before the source is tried too. It is the minimum of RFC 8305.
const HEAD_START: Duration = Duration::from_millis(100);
/// How often a link that waits to reconnect checks whether its peer has connected.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The source of each node, for all cores. Cloning is cheap: it is a handle.
#[derive(Clone, Default)]
pub(super) struct Sources(Arc<Mutex<BTreeMap<NodeId, Weak<SocketAddr>>>>);

impl Sources {
    /// Records the source of an admitted link until the result is dropped.
    pub(super) fn record(&self, node: NodeId, mut source: SocketAddr) -> Arc<SocketAddr> {
        // An `IpAddr` would lose the interface of a link-local address.
        source.set_port(0);
        source.set_ip(source.ip().to_canonical());
        let mut all = self.lock();
        all.retain(|_, source| source.strong_count() > 0);
        let shared = all.get(&node).and_then(Weak::upgrade).filter(|known| **known == source);
        let shared = shared.unwrap_or_else(|| Arc::new(source));
        all.insert(node, Arc::downgrade(&shared));
        shared
    }

    /// Waits until a node has a source that it does not have now.
    pub(super) async fn changed(&self, env: &impl Env, node: NodeId) {
        let before = self.of(node);
        while self.of(node).is_none_or(|source| Some(source) == before) {
            env.sleep(CHECK_INTERVAL).await;
        }
    }

    fn of(&self, node: NodeId) -> Option<SocketAddr> {
        self.lock().get(&node)?.upgrade().map(|source| *source)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Weak<SocketAddr>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How a connection has found its IP address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Name,
    Source(IpAddr),
}

/// Connects a core to one other node, by its name or at its source.
pub(super) struct Dialer {
    env: RingEnv,
    connector: Connector,
    sources: Sources,
    to: NodeId,
    /// The path of the current attempt, once it has a TCP connection.
    current: Cell<Option<Path>>,
    /// The path on which the last attempt has connected, but failed in a handshake.
    failed: Cell<Option<Path>>,
}

impl Dialer {
    pub(super) fn new(env: RingEnv, connector: Connector, sources: Sources, to: NodeId) -> Self {
        Self { env, connector, sources, to, current: Cell::default(), failed: Cell::default() }
    }

    /// See [`Connector::is_pending`].
    pub(super) fn is_pending(&self) -> bool {
        self.connector.is_pending()
    }

    /// Like [`Connector::connect`].
    pub(super) async fn connect(&self, address: &str) -> io::Result<TcpIo> {
        let connect_tcp = async |address: &str| {
            let (io, path) = self.connect_tcp(address).await?;
            self.current.set(Some(path));
            Ok(io)
        };
        self.connector.connect_with(address, connect_tcp).await
    }

    /// Ends an attempt to open a link. Returns its path, if it had a TCP connection.
    pub(super) fn finish(&self, is_up: bool) -> Option<Path> {
        let path = self.current.take();
        self.failed.set(if is_up { None } else { path });
        path
    }

    async fn connect_tcp(&self, address: &str) -> io::Result<(TcpIo, Path)> {
        let by_name = async { Ok((self.connector.connect_tcp(address).await?, Path::Name)) };
        match self.failed.get() {
            Some(Path::Source(_)) => return by_name.await,
            // Another process may have the former address now.
            Some(Path::Name) => {
                if let Some(connected) = self.connect_to_source(address).await {
                    return Ok(connected);
                }
            }
            None => {}
        }
        let in_turn = async {
            match by_name.await {
                Err(error) => self.connect_to_source(address).await.ok_or(error),
                connected => connected,
            }
        };
        // The former address, or the resolver, may not answer at all.
        let meanwhile = async {
            loop {
                self.env.sleep(HEAD_START).await;
                if let Some(connected) = self.connect_to_source(address).await {
                    return Ok(connected);
                }
            }
        };
        or(in_turn, meanwhile).await
    }

    /// Uses the port of `address`. A member that is listed by its IP address has no name that could be stale.
    async fn connect_to_source(&self, address: &str) -> Option<(TcpIo, Path)> {
        let (_, port) = host_and_port(address).filter(|(host, _)| host.parse::<IpAddr>().is_err())?;
        let mut source = self.sources.of(self.to)?;
        source.set_port(port);
        Some((self.connector.connect_to(source).await.ok()?, Path::Source(source.ip())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_source_is_known_until_its_last_link_ends() {
        let (sources, node) = (Sources::default(), NodeId(2));
        let record = |source: &str| sources.record(node, source.parse().expect("an address"));
        let known = || sources.of(node).map(|source| source.ip().to_string());
        let former = record("10.0.0.1:5001");
        let (first, second) = (record("10.0.0.2:5002"), record("[::ffff:10.0.0.2]:5003"));
        drop((former, second));
        assert_eq!(known().as_deref(), Some("10.0.0.2"));
        drop(first);
        assert_eq!(known(), None);
    }
}

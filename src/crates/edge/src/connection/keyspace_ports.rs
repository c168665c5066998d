//! The listeners of created keyspaces.
//!
//! Only the core of a keyspace's replica listens on its port. So its calls and watches never cross cores, two
//! busy keyspaces on different cores contend for nothing, and a port takes one descriptor for each address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;

use distribkv_env::Env;
use distribkv_env::metrics::keyspaces::KeyspaceReadings;
use distribkv_env::os::net::{BoundSocket, Sharing};
use distribkv_env::socket::Listener;
use distribkv_shard::members::Catalog;
use futures_lite::future::or;

use super::accept::BACKLOG;
use super::handshakes::Handshakes;
use crate::Edge;
use crate::keyspace::Store;
use crate::scope::drain::Drain;
use crate::scope::port::{Entrance, Port, Role};

const LOG_TARGET: &str = "distribkv::edge::keyspaces";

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
    /// Listens on the port of a keyspace, once on each host.
    fn bind(&self, port: u16) -> Result<Vec<(TcpListener, Port)>, String> {
        let port = port
            .checked_add(self.offset)
            .ok_or_else(|| format!("port {port} plus {} is too high", self.offset))?;
        let mut wanted = self.addresses.clone();
        wanted.retain(|(_, settings)| matches!(settings.role, Role::All | Role::Clients));
        // The first one wins: a wildcard that covers the others, and a listener that requires TLS.
        wanted.sort_by_key(|(it, settings)| {
            (!it.ip().is_unspecified(), it.is_ipv4(), settings.allows_plain_text)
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

/// The ports of one core.
pub(crate) struct Ports {
    settings: RefCell<KeyspacePorts>,
    /// One limit for all of them.
    handshakes: Rc<Handshakes>,
    /// By the id of the keyspace.
    open: RefCell<BTreeMap<u64, OpenPort>>,
}

struct OpenPort {
    /// As in the catalog.
    port: u16,
    /// The event that ends its listeners, or why there are none.
    bound: Result<Drain, String>,
}

impl Ports {
    pub(crate) fn new(handshakes_max: usize) -> Self {
        Self {
            settings: RefCell::default(),
            handshakes: Rc::new(Handshakes::new(handshakes_max)),
            open: RefCell::default(),
        }
    }

    pub(crate) fn configure(&self, settings: KeyspacePorts) {
        self.settings.replace(settings);
    }

    /// Checks that this node could serve a keyspace with this name and port.
    pub(crate) fn check(&self, catalog: &Catalog, name: &str, port: Option<u16>) -> Result<(), String> {
        let (settings, all) = (self.settings.borrow(), catalog.keyspaces());
        let is_full = |max: &usize| all.named(name).is_none() && all.all().len() >= *max;
        if let Some(max) = settings.keyspaces_max.filter(is_full) {
            return Err(format!("its limit on open files allows {max} keyspaces: raise it (LimitNOFILE)"));
        }
        // The catalog has a better message for the port of another keyspace.
        let is_free = |port: &u16| all.all().iter().all(|it| it.settings.port != Some(*port));
        port.filter(is_free).map_or(Ok(()), |port| settings.bind(port).map(drop))
    }

    /// Opens and closes listeners. Returns whether all ports are bound.
    pub(crate) fn follow<E: Env, S: Store>(&self, edge: &Edge<E, S>, catalog: &Catalog) -> bool {
        let mut before = self.open.take();
        let mut open = self.open.borrow_mut();
        for keyspace in catalog.keyspaces().all() {
            let is_here = keyspace.served_group().is_some_and(|group| edge.store().is_core_of(group));
            let Some(port) = keyspace.settings.port.filter(|_| is_here) else { continue };
            let same = before.get(&keyspace.id).filter(|old| old.port == port);
            if same.is_some_and(|old| old.bound.is_ok()) {
                open.extend(before.remove_entry(&keyspace.id));
                continue;
            }
            let (name, bound) = (&keyspace.name, self.listen(edge, port));
            match (&bound, same) {
                (Err(reason), None) => {
                    tracing::error!(target: LOG_TARGET, name, reason, "keyspace has no port, retrying")
                }
                (Ok(_), Some(_)) => tracing::info!(target: LOG_TARGET, name, "keyspace has its port now"),
                _ => {}
            }
            open.insert(keyspace.id, OpenPort { port, bound });
        }
        for closed in before.into_values().flat_map(|old| old.bound) {
            closed.begin(edge.env().now());
        }
        open.values().all(|port| port.bound.is_ok())
    }

    fn listen<E: Env, S: Store>(&self, edge: &Edge<E, S>, port: u16) -> Result<Drain, String> {
        let closed = Drain::default();
        for (listener, settings) in self.settings.borrow().bind(port)? {
            let entrance = Entrance { port: settings, keyspace: Some(port) };
            let ended = or(closed.begun(), edge.inner.default.drain.begun());
            let (accepting, handshakes) = (edge.clone(), Rc::clone(&self.handshakes));
            edge.env().spawn(async move {
                let listener = Listener::new(listener);
                or(
                    async { _ = ended.await },
                    accepting.accept_all(&listener, entrance, &handshakes, Rc::new(drop)),
                )
                .await;
            });
        }
        Ok(closed)
    }

    pub(crate) fn measure(&self, keyspace: u64, readings: &mut KeyspaceReadings) {
        match self.open.borrow().get(&keyspace) {
            Some(OpenPort { port, bound: Ok(_) }) => {
                readings.bound_port = Some(port + self.settings.borrow().offset)
            }
            Some(OpenPort { bound: Err(reason), .. }) => readings.port_error = Some(reason.clone()),
            None => {}
        }
    }
}

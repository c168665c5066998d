//! The listeners of created keyspaces.
//!
//! Only the core of a keyspace's replica listens on its port. So its calls and watches never cross cores, two
//! busy keyspaces on different cores contend for nothing, and a port takes one descriptor for each address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_env::metrics::keyspaces::KeyspaceReadings;
use futures_lite::future::or;

use super::Edge;
use super::accept::Acceptor;
use super::handshakes::Handshakes;
use crate::keyspace::Store;
use crate::scope::drain::Drain;
use crate::scope::port::Entrance;

const LOG_TARGET: &str = "distribkv::edge::keyspaces";

/// The ports of one core.
pub(super) struct Ports {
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
    pub(super) fn new(handshakes_max: usize) -> Self {
        Self { handshakes: Rc::new(Handshakes::new(handshakes_max)), open: RefCell::default() }
    }

    /// Opens and closes listeners. Returns whether all ports are bound.
    pub(super) fn follow<E: Env, S: Store>(&self, edge: &Edge<E, S>, catalog: &Catalog) -> bool {
        let mut before = self.open.take();
        let mut open = self.open.borrow_mut();
        for keyspace in catalog.keyspaces().all() {
            let is_here = keyspace.served_group().is_some_and(|group| edge.scope().store().is_core_of(group));
            if !is_here {
                continue;
            }
            let Some(port) = keyspace.settings.port else { continue };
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
            closed.begin(edge.scope().env().now());
        }
        open.values().all(|port| port.bound.is_ok())
    }

    fn listen<E: Env, S: Store>(&self, edge: &Edge<E, S>, port: u16) -> Result<Drain, String> {
        let closed = Drain::default();
        for (listener, settings) in edge.scope().keyspace_ports().borrow().bind(port)? {
            let entrance = Entrance::new(&listener, settings, Some(port));
            let ended = or(closed.begun(), edge.scope().closing().begun());
            let acceptor = Acceptor::new(edge, entrance, Rc::clone(&self.handshakes), Rc::new(drop));
            edge.scope().env().spawn(or(async { _ = ended.await }, acceptor.run(listener)));
        }
        Ok(closed)
    }

    pub(super) fn measure(&self, keyspace: u64, offset: u16, readings: &mut KeyspaceReadings) {
        match self.open.borrow().get(&keyspace) {
            Some(OpenPort { port, bound: Ok(_) }) => readings.bound_port = Some(port + offset),
            Some(OpenPort { bound: Err(reason), .. }) => readings.port_error = Some(reason.clone()),
            None => {}
        }
    }
}

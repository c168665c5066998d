//! The way of a request through the gates to its service.
//!
//! | module | content |
//! |---|---|
//! | `stream` | checks the headers and the caller of a new stream, and runs its service in a task |
//! | `calls`, `activity` | unary calls to a shard, which need no task; the open streams of a connection |
//! | [`gateway`], `exchange` | the etcd API as JSON; its interface to both versions of HTTP |
//! | `requests` | decoding and encoding without a connection, for fuzz tests and benches |

pub(crate) mod activity;
pub(crate) mod calls;
pub(crate) mod exchange;
pub mod gateway;
pub(crate) mod requests;
pub(crate) mod stream;

use std::rc::Rc;

use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Env;

use crate::keyspace::{Keyspace, Store};
use crate::scope::Scope;
use crate::watch::Hub;
use crate::{etcd, native};

/// The services of one keyspace on one core. Each gets the scope and its own state, and never that of
/// another service.
pub(crate) struct Dispatcher<E: Env, S: Store> {
    pub(crate) scope: Scope<E, S>,
    etcd: Rc<etcd::Service<E, S>>,
    native: Rc<native::Service>,
}

impl<E: Env, S: Store> Dispatcher<E, S> {
    /// The services of the keyspace `etcd`.
    pub(crate) fn new(scope: Scope<E, S>) -> Rc<Self> {
        let options = scope.options();
        let watches =
            Hub::new(scope.env().clone(), scope.keyspace().clone(), options.etcd.watches, Planted::NONE);
        let native = native::Service::new(options.services);
        Self::of(scope, watches, native)
    }

    /// The services of a created keyspace on the same core.
    pub(crate) fn sibling(&self, scope: Scope<E, S>) -> Rc<Self> {
        let watches = if scope.store().planted().is(PlantedBug::HubShared) {
            self.watches().clone()
        } else {
            self.watches().sibling(scope.keyspace().clone())
        };
        Self::of(scope, watches, self.native.sibling())
    }

    fn of(scope: Scope<E, S>, watches: Hub<E, Keyspace<E, S>>, native: native::Service) -> Rc<Self> {
        let etcd = Rc::new(etcd::Service::new(watches, &scope.served().budget));
        Rc::new(Self { scope, etcd, native: Rc::new(native) })
    }

    /// The same services, for a connection that is bound to their keyspace.
    pub(crate) fn with_scope(&self, scope: Scope<E, S>) -> Rc<Self> {
        Rc::new(Self { scope, etcd: Rc::clone(&self.etcd), native: Rc::clone(&self.native) })
    }

    pub(crate) fn watches(&self) -> &Hub<E, Keyspace<E, S>> {
        &self.etcd.watches
    }
}

//! Ties an open connection to the keyspace that it has selected, for as long as the catalog agrees.
//!
//! The node's own catalog may be behind, so [`wait_for_policy`](crate::scope::freshness::wait_for_policy) reads
//! the current one for the first call of a connection, and for each write and linearizable read.
//!
//! Invariant: a binding that one catalog has contradicted stays outdated. Its connection starts no further
//! call, and its streams end.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use distribkv_base::ids::ShardId;
use distribkv_env::{Env, Instant};
use distribkv_shard::members::{Catalog, Keyspace};

use super::drain::Drain;
use super::selection::{Doubt, SelectedBy, Selection};
use crate::Edge;
use crate::connection::tenants::CLOSE_TIMEOUT;
use crate::keyspace::Store;

/// The keyspace that a selection means in one catalog.
#[derive(Clone)]
pub(crate) struct Selected {
    pub(crate) name: String,
    /// `None`: it is `etcd`.
    pub(crate) group: Option<ShardId>,
    pub(crate) by: SelectedBy,
    pub(crate) doubt: Doubt,
}

/// The settled binding of a connection that moves to another core, with the revision that it agrees with.
pub(crate) struct Choice(Option<(Selection, Selected, u64)>);

/// The selection of one connection.
pub(crate) struct Binding {
    pub(crate) selection: Selection,
    pub(crate) selected: Selected,
    /// The revision of the newest catalog that it was compared with.
    compared: Cell<u64>,
    is_outdated: Cell<bool>,
    /// Whether a call has passed the first wait for the catalog.
    is_settled: Cell<bool>,
    closing: Drain,
}

impl Binding {
    /// Closes the connection if its selection has another meaning in a newer catalog.
    fn compare(&self, catalog: &Catalog, env: &impl Env) {
        if catalog.revision <= self.compared.get() {
            return;
        }
        self.compared.set(catalog.revision);
        let keyspace = catalog.keyspaces().named(&self.selected.name);
        let has_same_name = match self.selection.port {
            Some(port) => keyspace.is_some_and(|it| it.settings.port == Some(port)),
            None => self.selection.name(catalog).is_ok_and(|(name, _)| name == self.selected.name),
        };
        if !has_same_name || keyspace.and_then(Keyspace::served_group) != self.selected.group {
            self.is_outdated.set(true);
            self.closing.begin(env.now() + CLOSE_TIMEOUT);
        }
    }
}

/// The bindings of one core. The limits of connections bound their number.
#[derive(Default)]
pub(crate) struct Bindings(RefCell<Vec<Weak<Binding>>>);

impl Bindings {
    fn add(&self, binding: &Rc<Binding>) {
        let mut all = self.0.borrow_mut();
        if all.len() == all.capacity() {
            all.retain(|it| it.strong_count() > 0);
            // The spare room keeps these scans rare.
            let open = all.len();
            all.reserve(open);
        }
        all.push(Rc::downgrade(binding));
    }

    fn open(&self) -> Vec<Rc<Binding>> {
        self.0.borrow().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn follow(&self, catalog: &Catalog, env: &impl Env) {
        for binding in self.open() {
            binding.compare(catalog, env);
        }
    }

    pub(crate) fn drain(&self, deadline: Instant) {
        for binding in self.open() {
            binding.closing.begin(deadline);
        }
    }
}

impl<E: Env, S: Store> Edge<E, S> {
    /// The handle for one connection, whose selection means this keyspace in `catalog`.
    pub(crate) fn bound(self, selection: Selection, selected: Selected, catalog: &Catalog) -> Self {
        let binding = Rc::new(Binding {
            selection,
            selected,
            compared: Cell::new(catalog.revision),
            is_outdated: Cell::new(false),
            is_settled: Cell::new(false),
            closing: Drain::default(),
        });
        if let Some(deadline) = self.closing().deadline() {
            binding.closing.begin(deadline);
        }
        self.inner.tenants.bindings.add(&binding);
        Self { binding: Some(binding), ..self }
    }

    /// The keyspace of this connection, for another core. `None`: it is in doubt, or lost.
    pub(crate) fn choice(&self) -> Option<Choice> {
        let is_firm = self.unsettled_doubt() == Doubt::None && !self.is_selection_outdated();
        let bound =
            self.binding.as_ref().map(|it| (it.selection.clone(), it.selected.clone(), it.compared.get()));
        is_firm.then_some(Choice(bound))
    }

    /// The handle for a connection of another core. `None`: this core has another catalog, or shuts down.
    pub(crate) fn chosen(&self, Choice(bound): Choice) -> Option<Self> {
        let edge = match bound {
            None => self.clone(),
            Some((selection, selected, revision)) => {
                let catalog = self.store().catalog();
                let edge = self.select(&selected.name).filter(|_| catalog.revision == revision)?;
                if edge.tenant().map(|_| edge.keyspace().group()) != selected.group {
                    return None;
                }
                edge.bound(selection, selected, &catalog)
            }
        };
        edge.settle_selection();
        edge.closing().deadline().is_none().then_some(edge)
    }

    /// Begins when the core shuts down, or this connection loses its keyspace.
    pub(crate) fn closing(&self) -> &Drain {
        self.binding.as_ref().map_or(&self.served.drain, |binding| &binding.closing)
    }

    /// Whether a catalog that the node lacks could change the keyspace of this connection.
    pub(crate) fn depends_on_catalog(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.selected.doubt != Doubt::None)
    }

    /// The doubt about this connection's keyspace, until [`Self::settle_selection`].
    pub(crate) fn unsettled_doubt(&self) -> Doubt {
        self.binding.as_ref().filter(|it| !it.is_settled.get()).map_or(Doubt::None, |it| it.selected.doubt)
    }

    pub(crate) fn settle_selection(&self) {
        if let Some(binding) = &self.binding {
            binding.is_settled.set(true);
        }
    }

    /// Compares the selection with a committed catalog, which the node may not have adopted yet.
    pub(crate) fn compare_selection(&self, catalog: &Catalog) {
        if let Some(binding) = &self.binding {
            binding.compare(catalog, self.env());
        }
    }

    /// Whether the port or the name of this connection is known not to mean its keyspace any more.
    pub(crate) fn is_selection_outdated(&self) -> bool {
        let Some(binding) = &self.binding else { return false };
        binding.compare(&self.store().catalog(), self.env());
        binding.is_outdated.get()
    }
}

//! Ties an open connection to the keyspace that it has selected, for as long as the catalog agrees.
//!
//! The node's own catalog may be behind, so [`wait_for_policy`](super::freshness::wait_for_policy) reads
//! the current one for the first call of a connection, and for each write and linearizable read.
//!
//! Invariant: a binding that one catalog has contradicted stays outdated. Its connection starts no further
//! call, and its streams end.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_cluster::members::{Catalog, Keyspace};
use distribkv_env::{Env, Instant};

use super::drain::Drain;
use super::selection::{Doubt, SelectedBy, Selection};

/// The time in which a client that has lost its keyspace gets the ends of its streams.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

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
pub(crate) struct Choice(pub(crate) Option<(Selection, Selected, u64)>);

/// The selection of one connection.
pub(crate) struct Binding {
    pub(super) selection: Selection,
    pub(super) selected: Selected,
    /// The revision of the newest catalog that it was compared with.
    pub(super) compared: Cell<u64>,
    pub(super) is_outdated: Cell<bool>,
    /// Whether a call has passed the first wait for the catalog.
    pub(super) is_settled: Cell<bool>,
    pub(super) closing: Drain,
}

impl Binding {
    /// `selected` is the meaning of the selection in `catalog`.
    pub(crate) fn new(selection: Selection, selected: Selected, catalog: &Catalog) -> Self {
        let (is_outdated, is_settled, closing) = Default::default();
        Self { selection, selected, compared: Cell::new(catalog.revision), is_outdated, is_settled, closing }
    }

    /// Closes the connection if its selection has another meaning in a newer catalog.
    pub(super) fn compare(&self, catalog: &Catalog, env: &impl Env) {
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
    pub(crate) fn add(&self, binding: &Rc<Binding>) {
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

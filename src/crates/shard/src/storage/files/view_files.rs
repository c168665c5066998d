//! The files of the views in which pinned readers see compacted history, and the limits of these views.
//!
//! The manifest may drop such a file. It then takes disk space until its view is released.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_env::{Env, Instant};
use distribkv_state::engine::Retired;
use distribkv_state::machine::Machine;

use crate::storage::files::GroupFiles;

/// The longest life of a view.
const AGE_MAX: Duration = Duration::from_secs(3600);

/// The files of each view of a state.
pub(crate) struct ViewFiles<E: Env>(BTreeMap<Revision, View<E>>);

struct View<E: Env> {
    files: GroupFiles<E>,
    /// Set by its first check.
    expires_at: Option<Instant>,
}

impl<E: Env> Default for ViewFiles<E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<E: Env> ViewFiles<E> {
    /// Keeps the files from before a flush, if its installation has added a view.
    pub(crate) fn flushed(&mut self, state: &dyn Machine, before: GroupFiles<E>) {
        if let Some((view, _)) = state.views().pop() {
            self.0.entry(view).or_insert(View { files: before, expires_at: None });
        }
    }

    pub(crate) fn get(&self, view: Revision) -> Option<&GroupFiles<E>> {
        self.0.get(&view).map(|view| &view.files)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &GroupFiles<E>> {
        self.0.values().map(|view| &view.files)
    }

    /// Releases the views that are too old or have no reader, and then the newest ones until their memory is
    /// below `bytes_max`. Returns the memory of each, and whether a reader still needed it.
    pub(crate) fn release(
        &mut self,
        state: &mut dyn Machine,
        bytes_max: usize,
        now: Instant,
    ) -> Vec<(Retired, bool)> {
        let (mut released, mut views) = (Vec::new(), state.views());
        views.sort_by_key(|(id, is_pinned)| (*is_pinned, std::cmp::Reverse(*id)));
        for (id, is_pinned) in views {
            let view = self.0.get_mut(&id).expect("each view has its files");
            let expires_at = *view.expires_at.get_or_insert(now + AGE_MAX);
            if state.view_bytes() >= bytes_max || !is_pinned || expires_at <= now {
                self.0.remove(&id);
                released.push((state.release_view(id), is_pinned));
            }
        }
        released
    }
}

//! The node of a store, as its two-copy files describe it.

use std::io;
use std::path::Path;

use distribkv_base::ids::NodeId;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::Catalog;
use distribkv_log::metadata::identity::{self, Identity};
use distribkv_log::metadata::starts::{Starts, Superseded};
use distribkv_log::metadata::two_copy_file::{FORMAT, TwoCopyKind};
use distribkv_log::{Damage, DamageKind, LANE_DIR_PREFIX, OpenError};

use super::setup::ADDRESS_DEFAULT;
use crate::host::exit::{Exit, code};
use crate::host::lone;
use crate::inspect::Files;
use crate::inspect::founding::{self, Founding};
use crate::inspect::two_copy_file::{CopyFound, FileCopies};

/// Enough for the addresses of all members.
const STOPPED_BYTES_MAX: usize = 8 << 10;

/// An [`Exit`] that can be copied, and sent to another thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: i32,
    pub text: String,
}

impl Refusal {
    /// The directory belongs to another node, another cluster or etcd.
    pub(super) fn foreign(text: String) -> Self {
        Self { code: code::WRONG_DIRECTORY, text: text + ". Nothing was changed" }
    }
}

impl From<Exit> for Refusal {
    fn from(exit: Exit) -> Self {
        Self { code: exit.code(), text: exit.to_string() }
    }
}

impl From<Refusal> for Exit {
    fn from(Refusal { code, text }: Refusal) -> Self {
        Self::Message { code, text }
    }
}

/// The exit for an I/O error in a directory.
pub fn failure(dir: &Path) -> impl Fn(io::Error) -> Exit + Copy {
    move |source| Exit::Io { what: format!("data directory {}", dir.display()), source }
}

#[derive(Clone, Debug)]
pub struct Stored {
    pub identity: Identity,
    pub founding: Founding,
    /// Set once the members or the keyspaces have changed.
    pub catalog: Option<Catalog>,
    /// Set if it should have a catalog, but that cannot be read. Only `--force-new-cluster` needs none.
    pub lost_catalog: Option<Refusal>,
    /// Set if a peer has refused the directory as an old copy.
    pub superseded: Option<Superseded>,
    /// Set for a stopped [`lone`] founder: the members that list it, as far as they can be read.
    pub stopped_by: Option<String>,
    /// Whether it holds no data: it never could vote or acknowledge, and was not restored.
    pub is_unused: bool,
}

impl Stored {
    /// `None`: the store is missing, or has no node.
    pub(in crate::host) fn read(store: &Path, files: &impl Files) -> Result<Option<Self>, Refusal> {
        let names = match files.list("") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            names => names.map_err(failure(store))?,
        };
        let has_lanes = names.iter().any(|name| name.starts_with(LANE_DIR_PREFIX));
        let read = |kind| FileCopies::read(files, "", kind);
        let copies = read(TwoCopyKind::Identity);
        if copies.are_missing() && !has_lanes {
            return Ok(None);
        }
        let identity = identity_of(store, &copies)?;
        let is_copy_unused = |copy: &CopyFound| {
            copy.payload().and_then(|it| identity::decode(it, store).ok()?).is_some_and(|it| is_unused(&it))
        };
        // An interrupted discard leaves only the second copy.
        let [first, second] = &copies.copies;
        let is_unused =
            is_copy_unused(second) && (is_copy_unused(first) || (!has_lanes && first.payload().is_none()));
        let founding = founding::read(files, &identity, &mut Vec::new());
        let starts = read(TwoCopyKind::Starts).newest().and_then(Starts::decode);
        let superseded = starts.filter(|it| it.belongs_to(&identity)).and_then(|it| it.superseded);
        let catalog = identity.has_members().then(|| catalog_of(store, &read(TwoCopyKind::Members)));
        let lost_catalog = catalog.clone().and_then(Result::err);
        let catalog = catalog.and_then(Result::ok);
        let is_stopped =
            names.iter().any(|name| name == lone::STOPPED) && lone::may_stop(&identity, catalog.as_ref());
        let members = || files.read(lone::STOPPED, 0, STOPPED_BYTES_MAX).unwrap_or_default();
        let stopped_by = is_stopped.then(|| String::from_utf8(members()).unwrap_or_default());
        Ok(Some(Self { identity, founding, catalog, lost_catalog, superseded, stopped_by, is_unused }))
    }

    /// The cluster and the id of a founder.
    #[must_use]
    pub fn founded(&self) -> Option<(&Cluster, NodeId)> {
        let cluster = self.founding.cluster.as_ref()?;
        let id = self.identity.node;
        (id.0 as usize <= cluster.peers.len()).then_some((cluster, id))
    }

    /// The members that the node knows.
    #[must_use]
    pub fn members(&self) -> Option<Catalog> {
        self.catalog.clone().or_else(|| Some(Catalog::founding(self.identity.cluster, self.founded()?.0)))
    }

    /// Whether it may have been created without any settings.
    pub(super) fn is_bare(&self) -> bool {
        self.members()
            .is_none_or(|it| it.is_founder(self.identity.node) && it.founding.peers == [ADDRESS_DEFAULT])
    }
}

fn is_unused(it: &Identity) -> bool {
    !it.entitled && (it.cluster == it.origin || it.is_recovered() || it.node.0 > it.nodes)
}

fn identity_of(store: &Path, copies: &FileCopies) -> Result<Identity, Exit> {
    let file = store.join(&copies.names[0]);
    let failed = |source| Exit::Open { dir: store.into(), source };
    let damage = |kind| failed(OpenError::Damaged(Damage { file: file.clone(), offset: 0, kind }));
    check_readable(store, copies)?;
    let lost = if copies.are_missing() { DamageKind::CopiesMissing } else { DamageKind::Copies };
    let payload = copies.newest().ok_or_else(|| damage(lost))?;
    identity::decode(payload, &file).map_err(failed)?.ok_or_else(|| damage(DamageKind::Content))
}

fn catalog_of(store: &Path, copies: &FileCopies) -> Result<Catalog, Refusal> {
    check_readable(store, copies)?;
    let text = format!(
        "data directory {}: neither members-a nor members-b can be read. If both are lost, move the \
         directory away, and recover this node (tuning/recovery/lost-node.md)",
        store.display()
    );
    copies.newest().and_then(Catalog::decode).ok_or(Refusal { code: code::DAMAGED, text })
}

/// Refuses a later format, and an error that is no damage, such as a missing permission.
fn check_readable(store: &Path, copies: &FileCopies) -> Result<(), Exit> {
    let is_needed = copies.newest().is_none();
    for (name, copy) in copies.names.iter().zip(&copies.copies) {
        let file = store.join(name);
        match copy {
            CopyFound::Format(found) => {
                let source = OpenError::Format { file, found: *found, known: FORMAT };
                return Err(Exit::Open { dir: store.into(), source });
            }
            CopyFound::Unreadable(error) if is_needed && error.raw_os_error() != Some(libc::EIO) => {
                let text = format!("cannot read {}: {error}", file.display());
                return Err(Exit::Message { code: code::FAILURE, text });
            }
            _ => {}
        }
    }
    Ok(())
}

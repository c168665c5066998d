//! Checks that a data directory belongs to the member that the settings describe, before a node opens it.
//!
//! A start on a copy of another member's directory would be recorded as the newest one of that member, and
//! the peers would refuse the original for good. The list of members in a copy may be outdated. So if the
//! settings have another address than the directory, the other nodes are asked.
//!
//! All functions block.

use std::path::Path;
use std::thread;
use std::time::Duration;

use distribkv::host::cluster_file;
use distribkv::host::exit::Exit;
use distribkv::host::join::Contacts;
use distribkv::host::readiness::{Announce, Announcement};
use distribkv_base::input::address::are_same;
use distribkv_client::tls::NodeTls;
use distribkv_log::Identity;
use distribkv_shard::members::{Catalog, Member};

use crate::data_dir::{discard, identities, is_unused};
use crate::etcd_settings::{Origin, Topology};
use crate::executor;

/// The exit code for the directory of another node.
const OTHER_NODE: i32 = 15;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The node of a data directory, and the members that it knows.
pub struct Owner<'a> {
    dir: &'a Path,
    identity: Identity,
    catalog: Catalog,
}

impl<'a> Owner<'a> {
    /// `None`: the directory has no node, or lacks the founders.
    pub fn of(dir: &'a Path) -> Result<Option<Self>, Exit> {
        let Some(identity) = identities(dir).into_iter().flatten().next() else { return Ok(None) };
        let founders = || Some(Catalog::founding(identity.cluster, &cluster_file::founded(dir)?.0));
        let catalog = cluster_file::stored_members(dir)?.map(|(catalog, _)| catalog).or_else(founders);
        Ok(catalog.map(|catalog| Self { dir, identity, catalog }))
    }

    /// Empties the directory if a refused start has left it, and the node now joins as another member.
    /// Returns whether it did.
    pub fn discard_if_refused(&self, topology: &Topology, tls: &NodeTls) -> Result<bool, Exit> {
        if !topology.origin.joins() || !is_unused(self.dir) {
            return Ok(false);
        }
        let own = self.identity.node;
        let is_outdated = |current: Catalog| {
            let listed = current.member_at(&topology.own.address).map(|member| member.id);
            match self.catalog.is_same_cluster(&current) {
                true => current.has_removed(own) || listed.is_some_and(|id| id != own),
                false => listed.is_some(),
            }
        };
        if !self.catalog.has_removed(own)
            && !ask(topology.contacts.clone(), None, tls)?.is_some_and(is_outdated)
        {
            return Ok(false);
        }
        tracing::info!(node = %own, "discarding the files of a start that was never admitted");
        let failed = |source| Exit::Io { what: format!("data directory {}", self.dir.display()), source };
        discard(self.dir).map(|()| true).map_err(failed)
    }

    /// Refuses the settings of another member.
    pub fn check(&self, topology: &Topology, tls: &NodeTls, announce: Announce) -> Result<(), Exit> {
        let (id, name, address) = (self.identity.node, topology.own.name.as_deref(), &topology.own.address);
        let is_there = |own: &Member| own.addresses().any(|known| are_same(&known, address));
        let own = self.catalog.member(id).ok_or_else(|| Exit::removed(id))?;
        let others = self.catalog.listed().filter(|it| it.id != id).flat_map(Member::addresses);
        let mut others: Vec<_> = others.chain(topology.contacts.clone()).collect();
        others.sort();
        others.dedup();
        // The identity refuses other `--peers` until the members change.
        if is_there(own)
            || others.is_empty()
            || (topology.origin == Origin::Peers && !self.catalog.is_activated())
        {
            return Ok(());
        }
        let mut is_announced = false;
        loop {
            let answer = ask(others.clone(), Some(&self.catalog), tls)?;
            let newest =
                answer.as_ref().filter(|it| it.revision > self.catalog.revision).unwrap_or(&self.catalog);
            if let Some(other) = newest.other_member(id, name, address) {
                return Err(self.refusal(&format!("those of node {} at {}", other.id, other.address())));
            }
            let Some(own) = newest.member(id).filter(|own| !is_there(own)) else { return Ok(()) };
            if let Some(name) = name.filter(|name| newest.is_activated() && own.name != *name) {
                return Err(self.refusal(&format!("those of {name:?} at {address}")));
            }
            if ask(vec![own.started_address()], Some(newest), tls)?.is_some() {
                return Err(self.refusal(&format!(
                    "for {address}, and a member still runs at {}",
                    own.started_address()
                )));
            }
            if topology.origin != Origin::Join && topology.contacts.iter().any(|contact| own.is_at(contact)) {
                return Err(self.refusal(&format!("for {address}, with another node at {}", own.address())));
            }
            let moves = format!(
                "node {id} is listed at {}, but its settings have {address}: `kvctl member update` moves a \
                 node",
                own.address()
            );
            // Without its name, nothing tells a moved member from a new one on a copy.
            if topology.origin != Origin::Join || name == Some(&own.name) {
                tracing::warn!("{moves}");
                return Ok(());
            }
            if !std::mem::replace(&mut is_announced, true) {
                announce(Announcement::Waiting(&format!(
                    "kvserver waiting: {moves}, and a new member needs an empty data directory"
                )));
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn refusal(&self, settings: &str) -> Exit {
        let (dir, id) = (self.dir.display(), self.identity.node);
        let text = format!(
            "the settings are {settings}, but data directory {dir} belongs to node {id}. A new member needs \
             an empty directory, and a moved one `kvctl member update`. Nothing was changed"
        );
        Exit::Message { code: OTHER_NODE, text }
    }
}

/// The newest catalog of the nodes at these addresses: of any cluster, or of that of `own`.
fn ask(addresses: Vec<String>, own: Option<&Catalog>, tls: &NodeTls) -> Result<Option<Catalog>, Exit> {
    let (own, tls) = (own.cloned(), tls.clone());
    executor::run("kv-join", async move |env| {
        Ok(Contacts::new(&addresses, &tls)
            .ask_within(env, own.as_ref())
            .await
            .ok()
            .map(|invitation| invitation.catalog))
    })
}

//! Decides whether a data directory belongs to the member that the settings describe.
//!
//! A start on a copy of another member's directory would be recorded as the newest one of that member, and
//! the peers would refuse the original for good. The list of members in a copy may be outdated. So if the
//! settings have another address than the directory, the other nodes are asked.

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::are_same;
use distribkv_cluster::members::{Catalog, Member};

use super::answers::{Answers, Step};
use super::setup::{Origin, Setup};
use super::stored::Refusal;
use crate::host::exit::Exit;

/// The node of a data directory, and the members that it knows.
pub(super) struct Owner {
    pub id: NodeId,
    pub catalog: Catalog,
}

impl Owner {
    /// Whether the cluster now lists the node of these settings as another member, or has removed this one.
    pub fn is_outdated(&self, setup: &Setup, answers: &Answers) -> Result<bool, Step> {
        if self.catalog.has_removed(self.id) {
            return Ok(true);
        }
        let Some(current) = answers.newest(&setup.contacts, None)?.map(|it| &it.catalog) else {
            return Ok(false);
        };
        let listed = current.member_at(&setup.own.address).map(|member| member.id);
        Ok(match self.catalog.is_same_cluster(current) {
            true => current.has_removed(self.id) || listed.is_some_and(|id| id != self.id),
            false => listed.is_some(),
        })
    }

    /// Refuses the settings of another member.
    pub fn check(&self, setup: &mut Setup, answers: &Answers) -> Result<(), Step> {
        let (id, name, address) = (self.id, setup.own.name.as_deref(), &setup.own.address);
        let is_there = |own: &Member| own.addresses().any(|known| are_same(&known, address));
        let own = self.catalog.member(id).ok_or_else(|| Exit::removed(id))?;
        let others = self.catalog.listed().filter(|it| it.id != id).flat_map(Member::addresses);
        let mut others: Vec<_> = others.chain(setup.contacts.clone()).collect();
        others.sort();
        others.dedup();
        // The identity refuses other `--peers` until the members change.
        let is_left_to_identity = setup.origin == Origin::Peers && !self.catalog.is_activated();
        if is_there(own) || others.is_empty() || is_left_to_identity {
            return Ok(());
        }
        let refuse = |settings: String| {
            Err(Step::Refuse(Refusal::foreign(format!(
                "the settings are {settings}, but data directory {} belongs to node {id}. A new member \
                 needs an empty directory, and a moved one `kvctl member update`",
                setup.settings.data_dir().display()
            ))))
        };
        let answer = answers.newest(&others, Some(&self.catalog))?.map(|it| &it.catalog);
        let newest = answer.filter(|it| it.revision > self.catalog.revision).unwrap_or(&self.catalog);
        if let Some(other) = newest.other_member(id, name, address) {
            return refuse(format!("those of node {} at {}", other.id, other.address()));
        }
        let Some(own) = newest.member(id).filter(|own| !is_there(own)) else { return Ok(()) };
        if let Some(name) = name.filter(|name| newest.is_activated() && own.name != *name) {
            return refuse(format!("those of {name:?} at {address}"));
        }
        if answers.newest(&[own.started_address()], Some(newest))?.is_some() {
            return refuse(format!("for {address}, and a member still runs at {}", own.started_address()));
        }
        if setup.origin != Origin::Join && setup.contacts.iter().any(|contact| own.is_at(contact)) {
            return refuse(format!("for {address}, with another node at {}", own.address()));
        }
        let moves = format!(
            "node {id} is listed at {}, but its settings have {address}: `kvctl member update` moves a node",
            own.address()
        );
        // Without its name, nothing tells a moved member from a new one on a copy.
        if setup.origin == Origin::Join && name != Some(&own.name) {
            return Err(Step::Wait(format!("{moves}, and a new member needs an empty data directory")));
        }
        setup.warnings.push(moves);
        Ok(())
    }
}

//! The operator's changes of addresses, some of them mistyped, and starts on the wrong directory.

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::{Catalog, Change, Member};

use crate::cluster::{Cluster, Presence};
use crate::disk::Crash;
use crate::executor::WorldHandle;
use crate::marks::Mark;
use crate::old_copy::OldCopy;
use crate::random::Random;
use crate::strays::stray_address;

/// The prefix of the addresses to which nodes really move.
const MOVED: &str = "moved-";

/// Draws from a stream of its own, so that runs without mistakes stay the same.
pub struct Mistakes {
    world: WorldHandle,
    cluster: Cluster,
    random: Random,
    /// The new member whose machine has a copy of another's directory.
    on_copy: Option<NodeId>,
}

impl Mistakes {
    #[must_use]
    pub fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        let random = world.random(0x6d69_7374_616b_6573);
        Self { world: world.clone(), cluster: cluster.clone(), random, on_copy: None }
    }

    /// Sometimes, a new address for a member that has published its current one.
    pub fn update(&mut self, catalog: &Catalog) -> Option<Change> {
        let member = self.any_member(catalog);
        let (node, current) = (member.id, self.cluster.address(member.id));
        if self.random.index(4) > 0 || !catalog.has_started(member) || member.started_address() != current {
            return None;
        }
        let mut started = self.cluster.machines();
        started.retain(|it| self.cluster.presence(*it) != Presence::Spare);
        let other = started[self.random.index(started.len())];
        let address = match self.random.index(6) {
            0 if !member.is_at(&current) => current,
            0 | 1 => stray_address(other),
            2 => self.cluster.address(other),
            _ => format!("{MOVED}{node}-{}:1", catalog.revision),
        };
        self.world.record("update member", &[node.0.into(), catalog.revision]);
        Some(Change::Update(node, vec![address]))
    }

    /// Sometimes restarts a member at its new address.
    pub fn move_member(&mut self, catalog: &Catalog) {
        let member = self.any_member(catalog);
        if self.random.index(10) > 0 || self.cluster.presence(member.id) != Presence::Member {
            return;
        }
        let (node, address) = (member.id, member.address());
        if address.starts_with(&format!("{MOVED}{node}-")) && address != self.cluster.address(node) {
            self.world.record("move member", &[node.0.into()]);
            self.cluster.marks().set(Mark::MemberMoved);
            self.cluster.restart_at(node, address);
        }
    }

    /// Sometimes starts a new member on a copy of another's directory. The cluster checks the refusal.
    pub fn start_on_copy(&mut self, catalog: &Catalog) {
        let (node, original) = (self.any_member(catalog).id, self.any_member(catalog).id);
        let is_new = self.cluster.presence(node) == Presence::Spare;
        if is_new && self.random.index(40) == 0 && self.cluster.may_vote(original) {
            self.world.record("start on copy", &[node.0.into(), original.0.into()]);
            self.cluster.marks().set(Mark::StartOnCopy);
            OldCopy::of(&self.cluster, original).put_on(&self.cluster, node);
            self.cluster.boot(node);
            self.on_copy = Some(node);
        }
    }

    /// Gives the member of the last [`Self::start_on_copy`] its empty directory back.
    pub fn remove_copy(&mut self) {
        if let Some(node) = self.on_copy.take() {
            self.cluster.crash(node, Crash::Process);
            self.cluster.put_back_data_dir(node, 0);
        }
    }

    fn any_member<'a>(&mut self, catalog: &'a Catalog) -> &'a Member {
        let members: Vec<&Member> = catalog.listed().collect();
        members[self.random.index(members.len())]
    }
}

//! The part of a simulated node in changes of members: its machine, its start and its controller.

use std::sync::Arc;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::join::Unanswered;
use distribkv::host::node::NodeCore;
use distribkv::host::open::{NodeConfig, create_joined};
use distribkv::host::start::answers::{Answers, Step};
use distribkv::host::start::directory::{Content, Directory};
use distribkv::host::start::plan::{Plan, plan};
use distribkv::host::start::setup::{Advertised, Origin, Setup};
use distribkv::host::start::stored::Refusal;
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_cluster::admission::Invitation;
use distribkv_cluster::members::{Catalog, Change, Start};
use distribkv_edge::members::{CatalogStore, Controller, MemberError};
use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_log::{LostDirectory, RecoveredAt};

use super::{Cluster, EdgeCore, first_address};
use crate::disk::Crash;
use crate::env::SimEnv;
use crate::inspect::DiskFiles;
use crate::marks::Mark;
use crate::observer::InvariantViolation;

/// The pause before a joiner asks the members again.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// What a machine is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Its node has not been started yet.
    Spare,
    Member,
    /// It is destroyed, and its node is still a member.
    Dead,
    /// Its node is removed, and may still run.
    Removed,
    /// Its node is removed, and it is destroyed.
    Gone,
}

impl Cluster {
    #[must_use]
    pub fn presence(&self, node: NodeId) -> Presence {
        self.node(node).presence.get()
    }

    /// A machine that is destroyed loses power, and never starts again.
    pub fn set_presence(&self, node: NodeId, presence: Presence) {
        if matches!(presence, Presence::Dead | Presence::Gone) {
            self.crash(node, Crash::Power);
        }
        self.node(node).presence.set(presence);
    }

    /// The newest catalog that a running node has adopted.
    #[must_use]
    pub fn catalog(&self) -> Option<Arc<Catalog>> {
        self.inner
            .nodes
            .keys()
            .filter_map(|node| self.catalog_of(*node))
            .max_by_key(|catalog| catalog.revision)
    }

    /// The catalog of a node that is up.
    #[must_use]
    pub fn catalog_of(&self, node: NodeId) -> Option<Arc<Catalog>> {
        Some(self.node(node).cores.borrow().first()?.runner.members())
    }

    /// Whether each group has a replica that was last seen with a configuration in which a node has no vote.
    #[must_use]
    pub fn was_demoted_everywhere(&self, node: NodeId, catalog: &Catalog) -> bool {
        let mut observer = self.inner.observer.borrow_mut();
        observer.record_durable(&self.reports());
        observer.was_demoted_everywhere(node, catalog)
    }

    /// Makes a change through a node, as etcd's API does. Without a change it reads the current catalog. The
    /// result is `None` if the node stops before it answers.
    #[must_use]
    pub fn change_members(
        &self,
        at: EdgeCore,
        change: Option<Change>,
        timeout: Duration,
    ) -> AnswerReceiver<Result<Arc<Catalog>, MemberError>> {
        let (sender, receiver) = answer();
        let (Some((env, store)), Some(process)) = (self.store(at), self.process_of(at.node)) else {
            return receiver;
        };
        self.inner.world.spawn(process, async move {
            let catalogs = CatalogStore::new(&env, &store, env.now() + timeout);
            sender.send(match change {
                Some(change) => catalogs.complete(&change).await.map(|(_, catalog)| catalog),
                None => catalogs.current().await,
            });
        });
        receiver
    }

    pub(super) fn has_spares(&self) -> bool {
        self.inner.nodes.len() > self.inner.config.nodes as usize
    }

    pub(super) fn spawn_controller(&self, core: &NodeCore<SimEnv>) {
        let node = core.identity.node;
        if self.inner.expects_archivers.get() {
            core.runner.expect_log_holds();
        }
        if let Some((env, store)) =
            self.store(node.into()).filter(|_| self.has_spares() && core.core == CoreId(0))
        {
            let (address, directory) = (self.address(node), core.hello().peer_directory());
            let start = Start { name: None, address, client_urls: None, directory, port_offset: 0 };
            env.spawn(Controller { env: env.clone(), store, start }.run());
        }
    }

    /// Plans the start of a node as `kvserver` does, and creates the directory of one that joins.
    pub(super) async fn plan_start(&self, node: NodeId, env: &SimEnv) -> Result<NodeConfig, Exit> {
        let (store, mut answers) = (self.data_dir(node), Answers::default());
        let directory =
            Directory::of_files(&store, &DiskFiles::new(self.machine(node).disk(), store.clone()));
        let mut given = self.setup(node, env, &directory);
        let mut has_waited = false;
        loop {
            if given.origin == Origin::Join {
                let before = std::mem::take(&mut given.contacts);
                self.update_addresses(node, &directory, &mut given);
                self.marks().set_if(Mark::ContactMovedDuringJoin, has_waited && given.contacts != before);
            }
            let Plan { step, setup } = plan(&given, &directory, &answers);
            let mut planned = NodeConfig::new(setup.settings, self.inner.config.cores);
            planned.recovery = setup.recovery;
            planned.spreads_groups = self.spreads_groups(node);
            match step {
                Step::Ask(addresses) => {
                    answers.invitations.extend(addresses.into_iter().map(|it| (it.clone(), self.ask(&it))))
                }
                // Each simulated address has one spelling.
                Step::Resolve(addresses) => {
                    answers.resolved.extend(addresses.into_iter().map(|it| (it, Vec::new())))
                }
                Step::Wait(reason) => {
                    answers.expire(&reason);
                    has_waited = true;
                    env.sleep(ASK_AFTER).await;
                }
                Step::Refuse(refusal) => return Err(self.check_refusal(node, &directory, refusal)),
                Step::Discard => return Err(Exit::removed(node)),
                Step::Restore | Step::Resume => unreachable!("no simulated node is restored in place"),
                Step::Found | Step::Open | Step::Recover | Step::Join(_) => {
                    let owner = NodeId(planned.settings.node.id);
                    if owner != node {
                        return Err(self.check_copy(node, owner));
                    }
                    if let Step::Join(invitation) = step
                        && invitation.catalog.is_activated()
                    {
                        create_joined(env, &planned, &invitation).await?;
                    }
                    return Ok(planned);
                }
            }
        }
    }

    /// The settings of a start. A founder has `--peers`, or sometimes `--join` after the loss of its disk.
    fn setup(&self, node: NodeId, env: &SimEnv, directory: &Directory) -> Setup {
        let founders = self.inner.config.nodes;
        let is_replaced = self.has_spares()
            && matches!(directory.content, Content::Empty)
            && self.node(node).disk.get() > 0;
        let is_activated = self.catalog().is_some_and(|catalog| catalog.is_activated());
        let joins = node.0 > founders
            || (is_replaced && (founders == 1 || (is_activated && env.random().is_multiple_of(2))));
        let lost = LostDirectory { at: RecoveredAt(1 + self.inner.world.time().0 / 1000), cluster: None };
        let (mut settings, address) = (self.settings(node), self.address(node));
        settings.node.listen = Some(address.clone());
        let others = (1..=founders).map(NodeId).filter(|other| *other != node);
        Setup {
            settings,
            origin: if joins { Origin::Join } else { Origin::Peers },
            own: Advertised { name: joins.then(|| format!("node-{node}")), address, client_urls: None },
            contacts: others.map(first_address).collect(),
            recovery: self.node(node).is_directory_lost.take().then_some(lost),
            ..Setup::default()
        }
    }

    /// The operator of a joining node follows moves and mistyped updates: `--join` names the current
    /// addresses of the others, and an empty directory gets the listed one.
    fn update_addresses(&self, node: NodeId, directory: &Directory, setup: &mut Setup) {
        let others = self.machines().into_iter().filter(|other| *other != node);
        setup.contacts = others.map(|other| self.address(other)).collect();
        if let Some(listed) = self.catalog().and_then(|it| Some(it.member(node)?.address()))
            && directory.node().is_none()
        {
            self.marks().set_if(Mark::JoinerAddressChanged, setup.own.address != listed);
            setup.own.address = listed;
        }
    }

    /// The answer of the node of this cluster at an address. It does not use the network.
    fn ask(&self, address: &str) -> Result<Invitation, Unanswered> {
        let of = |node: &super::Node| {
            let core = node.cores.borrow().first().filter(|_| *node.address.borrow() == address)?.clone();
            let invitation =
                node.config.borrow().as_ref()?.invitation(&core.identity, &core.runner.members());
            Invitation::decode(&invitation.encode())
        };
        let silence = || Unanswered { reasons: format!("no answer from {address}") };
        self.inner.nodes.values().filter_map(of).max_by_key(|it| it.catalog.revision).ok_or_else(silence)
    }

    /// Reports the refusal of a member's own directory as that of another node.
    fn check_refusal(&self, node: NodeId, directory: &Directory, refusal: Refusal) -> Exit {
        let is_own = directory.node().is_some_and(|stored| stored.identity.node == node);
        let is_member = self.catalog().is_some_and(|catalog| !catalog.has_removed(node));
        if is_own && is_member && refusal.text.contains("belongs to node") {
            self.report(InvariantViolation::IntactNodeRefused { node, text: refusal.text.clone() });
        }
        refusal.into()
    }

    /// Reports a plan that would run a copy as its original, and ends the start.
    fn check_copy(&self, node: NodeId, owner: NodeId) -> Exit {
        if self.catalog().is_some_and(|it| it.member(node).is_some() && !it.has_removed(owner)) {
            self.report(InvariantViolation::CopyAccepted { node, owner });
        }
        Exit::Message { code: 15, text: format!("the directory of node {node} is that of {owner}") }
    }
}

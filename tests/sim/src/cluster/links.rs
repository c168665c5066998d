//! The links of a simulated node: the handshake of [`distribkv::host::link`], over packets.
//!
//! As over real links:
//! - A process sends parcels to a peer only after each has accepted the other, and until the peer's process
//!   ends. Without a link, parcels are dropped and calls fail with NOT_PROPOSED.
//! - A process receives parcels only from the latest process of a peer that it has welcomed.
//! - A hello goes to each address of a member in turn, and reaches the process that runs there.
//!
//! Unlike real links, one handshake serves all cores, and parcels are lost, duplicated and reordered.
//! So each packet has the level of its sender, and its receiver drops it until it has that level too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv::host::link::LinkStatus;
use distribkv::host::mesh::Question;
use distribkv::host::node::NodeCore;
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::admission::descent::second_hello;
use distribkv_cluster::admission::{
    Greeting, Hello, Introduction, LinkPlace, PeerLink, Refusal, Rejection, Standing, Verdict,
};
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_log::RecoveredAt;
use distribkv_raft::{Body as RaftBody, Message};
use distribkv_shard::route::call::{Failure, FailureKind, Request};
use distribkv_shard::route::parcel::{Call, Parcel, Reply};
use distribkv_state::kv::operations_in;

use super::{Cluster, Presence};
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};
use crate::marks::Mark;
use crate::network::Endpoint;
use crate::observer::InvariantViolation;
use crate::old_copy::stored_starts;

/// The time between two hellos to a peer without a link.
const RECONNECT_AFTER: Duration = Duration::from_millis(40);

/// A message between nodes. It names its sender, because it can outlive that process.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    sender: Process,
    /// Parcels and earlier versions have none.
    introduction: Option<Introduction>,
    level: Level,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Parcel(Bytes),
    Hello(Attempt, Hello, Option<Greeting>),
    /// The end of a departed node's link.
    Members(Arc<Catalog>),
    /// The answer to a hello. A refusal for the reason "members" has a catalog.
    Verdict(Attempt, Verdict, Option<Arc<Catalog>>),
}

/// An attempt to open a link.
#[derive(Clone, Debug)]
struct Attempt {
    by: Process,
    to: NodeId,
    address: String,
}

/// The open links of one process, each with the process at its other end.
#[derive(Default)]
pub(super) struct OpenLinks {
    outgoing: BTreeMap<NodeId, Process>,
    incoming: BTreeMap<NodeId, Process>,
    versions: BTreeMap<NodeId, Arc<PeerLink>>,
}

/// The links of one core.
pub(super) struct CoreLinks {
    cluster: Cluster,
    core: NodeCore<SimEnv>,
    env: SimEnv,
    node: NodeId,
    endpoint: Endpoint,
    process: Process,
}

/// Selects parcels by their receiver and content.
pub(super) type ParcelFilter = Box<dyn Fn(NodeId, &Parcel) -> bool>;

impl Cluster {
    /// From now on, loses the parcels that `is_dropped` selects by their receiver and content, and no others.
    pub fn drop_parcels(&self, is_dropped: impl Fn(NodeId, &Parcel) -> bool + 'static) {
        self.inner.is_dropped.replace(Some(Box::new(is_dropped)));
    }
}

impl OpenLinks {
    /// Closes the link to a node if its process has ended. Its parcels in flight may still arrive.
    pub(super) fn close_ended(&mut self, to: NodeId, world: &WorldHandle) {
        self.outgoing.retain(|node, process| *node != to || world.is_alive(*process));
    }
}

impl CoreLinks {
    /// Spawns the senders of parcels and the receiver of packets, and on core 0 the sender of hellos.
    pub(super) fn spawn(cluster: &Cluster, core: &NodeCore<SimEnv>, env: &SimEnv) {
        let node = core.identity.node;
        let process = cluster.process_of(node).expect("the node is running");
        let endpoint = Endpoint { node: process.node, core: core.core };
        let links = Rc::new(Self {
            cluster: cluster.clone(),
            core: core.clone(),
            env: env.clone(),
            node,
            endpoint,
            process,
        });
        if cluster.has_spares() {
            env.spawn(Rc::clone(&links).follow_members());
        } else {
            links.peers().for_each(|to| env.spawn(Rc::clone(&links).send_parcels(to)));
        }
        if core.core == CoreId(0) {
            env.spawn(Rc::clone(&links).connect());
        }
        let inbox = cluster.inner.site.network.attach(endpoint);
        env.spawn(async move {
            loop {
                let packet = inbox.receive().await;
                links.receive(packet.payload);
            }
        });
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> {
        let members: Vec<_> = self.core.runner.members().members.iter().map(|member| member.id).collect();
        members.into_iter().filter(|node| *node != self.node)
    }

    async fn follow_members(self: Rc<Self>) {
        let (mut served, mut seen) = (BTreeSet::new(), 0);
        loop {
            for to in self.peers().filter(|to| served.insert(*to)) {
                self.env.spawn(Rc::clone(&self).send_parcels(to));
            }
            seen = self.core.runner.directory_changed(seen).await;
        }
    }

    fn open(&self) -> &RefCell<OpenLinks> {
        &self.cluster.node(self.node).links
    }

    fn ignores_admission(&self) -> bool {
        self.cluster.config().planted.is(PlantedBug::WipedNodeVotes)
    }

    fn is_stray(&self, host: NodeId) -> bool {
        self.cluster.inner.site.node_on(host).is_none()
    }

    /// A node that cannot recognize strays is kept apart from them.
    fn may_meet(&self, host: NodeId) -> bool {
        !self.is_stray(host) || self.cluster.knows_its_cluster(self.node)
    }

    fn send(&self, host: NodeId, body: Body) {
        if self.may_meet(host) {
            let to = Endpoint { node: host, ..self.endpoint };
            let is_introduced = !matches!(body, Body::Parcel(_)) && !self.cluster.lacks_instance(self.node);
            let introduction = is_introduced.then(|| self.core.runner.node_instance().introduction());
            let packet = Packet { sender: self.process, introduction, level: self.core.runner.level(), body };
            self.cluster.inner.site.network.send(self.endpoint, to, packet);
        }
    }

    fn send_hello(&self, attempt: Attempt, hello: Hello) {
        if !self.cluster.is_in_use(&attempt.address) {
            self.report_failure(attempt.to, "connection refused");
        }
        if let Some(host) = self.cluster.inner.site.listener(&attempt.address) {
            let hello = Hello::decode(&hello.encode());
            let greeting = Greeting::new(attempt.to, self.core.runner.members());
            self.send(host, Body::Hello(attempt, hello, greeting));
        }
    }

    fn send_verdict(&self, attempt: Attempt, verdict: Verdict) {
        let is_refusal = matches!(verdict, Verdict::Rejected(_));
        self.cluster.marks().set_if(Mark::StrayRefused, is_refusal && self.is_stray(attempt.by.node));
        let needs_catalog =
            matches!(verdict, Verdict::Rejected(Refusal { rejection: Rejection::Members { .. }, .. }));
        let catalog = needs_catalog.then(|| self.core.runner.members());
        self.send(attempt.by.node, Body::Verdict(attempt, verdict, catalog));
    }

    /// Reports a failed attempt. Without mistakes, the report at the end of the peer's process is enough.
    fn report_failure(&self, to: NodeId, reason: &str) {
        if self.cluster.inner.expects_mistakes.get() && !self.open().borrow().outgoing.contains_key(&to) {
            self.core.mesh.report_link(to, LinkStatus::Down(reason.into()));
        }
    }

    async fn connect(self: Rc<Self>) {
        for round in 0..usize::MAX {
            for member in self.core.runner.members().members.iter().filter(|it| it.id != self.node) {
                // A crash at a crash point of the disk is not reported to the peers.
                self.open().borrow_mut().close_ended(member.id, &self.cluster.inner.world);
                if !self.open().borrow().outgoing.contains_key(&member.id) {
                    let mut addresses: Vec<String> = member.addresses().collect();
                    let address = addresses.swap_remove(round % addresses.len());
                    self.send_hello(Attempt { by: self.process, to: member.id, address }, self.core.hello());
                }
            }
            self.env.sleep(RECONNECT_AFTER).await;
        }
    }

    async fn send_parcels(self: Rc<Self>, to: NodeId) {
        let pending = self.core.mesh.link_signal(to);
        loop {
            pending.wait().await;
            let is_open = self.open().borrow().outgoing.contains_key(&to) || self.ignores_admission();
            let lacks_groups = self.cluster.is_earlier_version(self.node);
            for parcel in self.core.runner.take_link(to) {
                if lacks_groups && self.core.runner.is_for_additional_group(&parcel) {
                    continue;
                }
                if let Parcel::Raft { shard, message } = &parcel {
                    let observer = &self.cluster.inner.observer;
                    observer.borrow_mut().record_message(*shard, message, || self.cluster.reports());
                }
                if self.cluster.inner.is_dropped.borrow().as_ref().is_some_and(|is| is(to, &parcel)) {
                    continue;
                }
                if is_open {
                    self.mark_parcel(&parcel);
                    let mut bytes = Vec::new();
                    parcel.encode(&mut bytes);
                    self.cluster.inner.site.count_parcel([self.node, to], bytes.len());
                    self.send(self.cluster.inner.site.host(to), Body::Parcel(bytes.into()));
                } else if let Parcel::Call(call) = parcel {
                    let outcome = Err(Failure::of(FailureKind::NotProposed));
                    self.core.runner.deliver(Parcel::Reply(Reply { id: call.id, outcome }));
                }
            }
        }
    }

    fn mark_parcel(&self, parcel: &Parcel) {
        match parcel {
            Parcel::Call(Call { request: Request::Witnessed(_), .. }) => {
                self.cluster.marks().set(Mark::ReadWitnessed)
            }
            Parcel::Raft { shard, message: Message { body: RaftBody::Append { entries, .. }, .. } }
                if shard.0 < self.cluster.config().shards && !self.core.runner.is_finalized() =>
            {
                let has_batch = entries.iter().any(|entry| operations_in(&entry.data) > 1);
                assert!(!has_batch, "node {} has a batch, but is not finalized", self.node);
            }
            Parcel::TablePart(_) => self.cluster.marks().set(Mark::TableSent),
            Parcel::TableAsk(ask)
                if self.cluster.inner.observer.borrow().is_sole_voter(ask.shard, self.node) =>
            {
                self.cluster.marks().set(Mark::SoleVoterAsksLearner);
            }
            _ => {}
        }
    }

    fn receive(self: &Rc<Self>, packet: Packet) {
        let Packet { sender, introduction, level, body } = packet;
        let peer = introduction.filter(|_| !self.cluster.lacks_instance(self.node));
        match body {
            _ if !self.may_meet(sender.node) => {}
            Body::Members(catalog) => self.core.runner.offer_members_of(peer, catalog),
            Body::Parcel(bytes) => self.receive_parcel(bytes, sender, level),
            Body::Hello(attempt, ..) if !self.is_connected(&attempt) => {}
            Body::Hello(attempt, hello, greeting) => {
                match self.core.runner.greet_introduced(&hello, greeting, peer) {
                    None => {
                        let had_catalog = self.core.runner.members().is_activated();
                        self.env.spawn(Rc::clone(self).judge(hello, attempt, peer, had_catalog));
                    }
                    Some(rejection) => {
                        let refusal = Refusal { rejection, standing: Standing::Entitled, settings: None };
                        self.send_verdict(attempt, Verdict::Rejected(refusal));
                    }
                }
            }
            Body::Verdict(attempt, _, Some(catalog)) => {
                self.core.runner.offer_members_of(peer, catalog);
                self.report_failure(attempt.to, "different lists of members");
            }
            Body::Verdict(attempt, verdict, None) => self.receive_verdict(attempt, verdict, sender, peer),
        }
    }

    /// Whether a delayed hello still arrives: neither end has lost its address meanwhile.
    fn is_connected(&self, attempt: &Attempt) -> bool {
        let site = &self.cluster.inner.site;
        site.listener(&attempt.address) == Some(self.process.node) && site.has_address(attempt.by.node)
    }

    fn receive_parcel(&self, bytes: Bytes, sender: Process, level: Level) {
        let from = self.cluster.inner.site.node_on(sender.node).expect("parcels stay in their cluster");
        if self.core.runner.members().node(from).is_none() {
            self.send(sender.node, Body::Members(self.core.runner.members()));
        } else if self.open().borrow().incoming.get(&from) == Some(&sender) || self.ignores_admission() {
            if level > self.core.runner.level() {
                self.cluster.marks().set(Mark::FinalizedByPeer);
                return self.core.runner.finalization().request(level);
            }
            self.core.runner.deliver(Parcel::decode(bytes).expect("the network does not change payloads"));
        }
    }

    fn receive_verdict(
        self: &Rc<Self>,
        attempt: Attempt,
        verdict: Verdict,
        sender: Process,
        peer: Option<Introduction>,
    ) {
        // A real link makes one attempt at a time, so no answer from another host follows a later one.
        let is_outdated = self.cluster.inner.site.listener(&attempt.address) != Some(sender.node)
            || self.open().borrow().outgoing.get(&attempt.to).is_some_and(|open| open.node != sender.node);
        match verdict {
            _ if attempt.by != self.process || is_outdated => {}
            Verdict::Welcome(by) if by.node != attempt.to => self.report_failure(attempt.to, "wrong node"),
            Verdict::Welcome(_) if self.core.runner.node_instance().conflict(peer).is_some() => {}
            Verdict::Welcome(by) => self.env.spawn(Rc::clone(self).welcomed(by, sender, peer)),
            Verdict::Rejected(_) if self.ignores_admission() => {}
            Verdict::Rejected(refusal) => {
                match second_hello(self.core.hello(), refusal.rejection, &self.core.identity.ancestors) {
                    Some(hello) => self.send_hello(attempt, hello),
                    None if self.core.runner.is_peer(peer) => {
                        self.core.mesh.report_link(attempt.to, LinkStatus::Refused(refusal));
                    }
                    None => self.core.mesh.report_link(attempt.to, LinkStatus::RefusedByStranger(refusal)),
                }
            }
        }
    }

    /// `had_catalog`: the members had changed when the greeting was checked.
    async fn judge(
        self: Rc<Self>,
        hello: Hello,
        attempt: Attempt,
        peer: Option<Introduction>,
        had_catalog: bool,
    ) {
        let sender = attempt.by;
        // The simulated network has no connections, so the link number has no meaning.
        let place = LinkPlace { core: self.endpoint.core, number: 0 };
        let Some(verdict) = self.core.mesh.ask(Question::Admit(hello, place)).await else {
            if self.is_stray(sender.node) && hello.recovered_at != RecoveredAt::NEVER {
                let (marks, has_catalog) = (self.cluster.marks(), self.core.runner.members().is_activated());
                marks.set(Mark::RecoveredStrayHeldBack);
                marks.set_if(Mark::RecoveredStrayBehindCatalog, has_catalog && !had_catalog);
            }
            return;
        };
        if matches!(verdict, Verdict::Welcome(_)) && self.cluster.inner.world.is_alive(sender) {
            self.check_welcome(&hello, sender);
            self.core.runner.node_instance().admitted(peer);
            self.open().borrow_mut().incoming.insert(hello.node, sender);
            self.open()
                .borrow_mut()
                .versions
                .insert(hello.node, self.core.runner.finalization().add_link(hello));
        }
        self.send_verdict(attempt, verdict);
    }

    async fn welcomed(self: Rc<Self>, by: Hello, sender: Process, peer: Option<Introduction>) {
        let verdict = self.core.mesh.ask(Question::Welcomed(by)).await;
        if matches!(verdict, Some(Verdict::Welcome(_))) && self.cluster.inner.world.is_alive(sender) {
            self.core.runner.node_instance().linked(peer);
            self.open().borrow_mut().outgoing.insert(by.node, sender);
        }
    }

    /// Reports a welcome of a stray, of an old copy, or of a start that an intact disk does not hold yet.
    fn check_welcome(&self, hello: &Hello, sender: Process) {
        let (cluster, node, peer) = (&self.cluster, self.node, hello.node);
        let stored = stored_starts(cluster, node).filter(|_| !cluster.node(node).expects_damage.get());
        let is_removed = cluster.presence(node) == Presence::Removed;
        cluster.marks().set_if(Mark::RemovedNodeWelcomesOldCopy, is_removed && cluster.has_old_copy(peer));
        cluster.marks().set_if(Mark::NodeRecovered, hello.recovered_at != RecoveredAt::NEVER);
        // A removed node may have missed the starts that expose a copy.
        let reason = if self.is_stray(sender.node) {
            "it belongs to another cluster"
        } else if cluster.has_old_copy(peer) && cluster.presence(node) == Presence::Member {
            "it runs on an old copy of its directory"
        } else if stored.is_some_and(|starts| starts.peer(peer).map(|it| it.start) != Some(hello.incarnation))
        {
            "its start is not on disk"
        } else {
            return;
        };
        cluster.report(InvariantViolation::WrongWelcome { node, peer, reason });
    }
}

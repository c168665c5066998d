//! The links of a simulated node: the handshake of [`distribkv::host::link`], over packets.
//!
//! As over real links:
//! - A process sends parcels to a peer only after each has accepted the other, and until the peer's process
//!   ends. Without a link, parcels are dropped and calls fail with NOT_PROPOSED.
//! - A process receives parcels only from the latest process of a peer that it has welcomed.
//!
//! Unlike real links, one handshake serves all cores, and parcels are lost, duplicated and reordered.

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
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_shard::admission::descent::second_hello;
use distribkv_shard::admission::{Greeting, Hello, LinkPlace, Refusal, Rejection, Standing, Verdict};
use distribkv_shard::members::Catalog;
use distribkv_shard::route::call::{Failure, FailureKind};
use distribkv_shard::route::parcel::{Parcel, Reply};

use super::{Cluster, Presence};
use crate::env::SimEnv;
use crate::executor::{Process, WorldHandle};
use crate::network::Endpoint;
use crate::observer::InvariantViolation;
use crate::old_copy::stored_starts;

/// The time between two hellos to a peer without a link.
const RECONNECT_AFTER: Duration = Duration::from_millis(40);

/// A message between nodes. It names its sender, because it can outlive that process.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    sender: Process,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Parcel(Bytes),
    Hello(Hello, Option<Greeting>),
    /// The refusal of a hello for the reason "members", or the end of a departed node's link.
    Members(Arc<Catalog>),
    /// The answer to a hello of this process.
    Verdict(Process, Verdict),
}

/// The open links of one process, each with the process at its other end.
#[derive(Default)]
pub(super) struct OpenLinks {
    outgoing: BTreeMap<NodeId, Process>,
    incoming: BTreeMap<NodeId, Process>,
}

/// The links of one core.
pub(super) struct CoreLinks {
    cluster: Cluster,
    core: NodeCore<SimEnv>,
    env: SimEnv,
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
        let endpoint = Endpoint { node: core.identity.node, core: core.core };
        let process = cluster.inner.world.process_of(endpoint.node).expect("the node is running");
        let links = Rc::new(Self {
            cluster: cluster.clone(),
            core: core.clone(),
            env: env.clone(),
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
        let inbox = cluster.inner.network.attach(endpoint);
        env.spawn(async move {
            loop {
                let packet = inbox.receive().await;
                links.receive(packet.from.node, packet.payload);
            }
        });
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> {
        let members: Vec<_> = self.core.runner.members().members.iter().map(|member| member.id).collect();
        members.into_iter().filter(|node| *node != self.endpoint.node)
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
        &self.cluster.node(self.endpoint.node).links
    }

    fn ignores_admission(&self) -> bool {
        self.cluster.config().planted.is(PlantedBug::WipedNodeVotes)
    }

    fn send(&self, to: NodeId, body: Body) {
        let body = match body {
            Body::Hello(hello, greeting) => Body::Hello(self.cluster.hello_of_version(hello), greeting),
            Body::Verdict(_, Verdict::Rejected(Refusal { rejection: Rejection::Members { .. }, .. })) => {
                Body::Members(self.core.runner.members())
            }
            Body::Verdict(asker, Verdict::Welcome(by)) => {
                Body::Verdict(asker, Verdict::Welcome(self.cluster.hello_of_version(by)))
            }
            other => other,
        };
        let to = Endpoint { node: to, ..self.endpoint };
        self.cluster.inner.network.send(self.endpoint, to, Packet { sender: self.process, body });
    }

    fn send_hello(&self, to: NodeId, hello: Hello) {
        self.send(
            to,
            Body::Hello(Hello::decode(&hello.encode()), Greeting::new(to, self.core.runner.members())),
        );
    }

    async fn connect(self: Rc<Self>) {
        loop {
            for to in self.peers() {
                // A crash at a crash point of the disk is not reported to the peers.
                self.open().borrow_mut().close_ended(to, &self.cluster.inner.world);
                if !self.open().borrow().outgoing.contains_key(&to) {
                    self.send_hello(to, self.core.hello());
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
            let lacks_groups = [self.endpoint.node, to].iter().any(|it| self.cluster.is_earlier_version(*it));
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
                    let mut bytes = Vec::new();
                    parcel.encode(&mut bytes);
                    self.send(to, Body::Parcel(bytes.into()));
                } else if let Parcel::Call(call) = parcel {
                    let outcome = Err(Failure::of(FailureKind::NotProposed));
                    self.core.runner.deliver(Parcel::Reply(Reply { id: call.id, outcome }));
                }
            }
        }
    }

    fn receive(self: &Rc<Self>, from: NodeId, packet: Packet) {
        let Packet { sender, body } = packet;
        match body {
            Body::Members(catalog) => self.core.runner.offer_members(catalog),
            Body::Parcel(_) if self.core.runner.members().node(from).is_none() => {
                self.send(from, Body::Members(self.core.runner.members()));
            }
            Body::Parcel(bytes) => {
                if self.open().borrow().incoming.get(&from) == Some(&sender) || self.ignores_admission() {
                    let parcel = Parcel::decode(bytes).expect("the network does not change payloads");
                    self.core.runner.deliver(parcel);
                }
            }
            Body::Hello(hello, greeting) => match self.core.runner.greet(&hello, greeting) {
                None => self.env.spawn(Rc::clone(self).judge(hello, sender)),
                Some(rejection) => {
                    let refusal = Refusal { rejection, standing: Standing::Entitled, settings: None };
                    self.send(from, Body::Verdict(sender, Verdict::Rejected(refusal)));
                }
            },
            Body::Verdict(asker, _) if asker != self.process => {}
            Body::Verdict(_, Verdict::Welcome(by)) => self.env.spawn(Rc::clone(self).welcomed(by, sender)),
            Body::Verdict(_, Verdict::Rejected(_)) if self.ignores_admission() => {}
            Body::Verdict(_, Verdict::Rejected(refusal)) => {
                match second_hello(self.core.hello(), refusal.rejection, &self.core.identity.ancestors) {
                    Some(hello) => self.send_hello(from, hello),
                    None => self.core.mesh.report_link(from, LinkStatus::Refused(refusal)),
                }
            }
        }
    }

    async fn judge(self: Rc<Self>, hello: Hello, sender: Process) {
        // The simulated network has no connections, so the link number has no meaning.
        let place = LinkPlace { core: self.endpoint.core, number: 0 };
        let Some(verdict) = self.core.mesh.ask(Question::Admit(hello, place)).await else { return };
        if matches!(verdict, Verdict::Welcome(_)) && self.cluster.inner.world.is_alive(sender) {
            self.check_welcome(&hello);
            self.open().borrow_mut().incoming.insert(hello.node, sender);
        }
        self.send(hello.node, Body::Verdict(sender, verdict));
    }

    async fn welcomed(self: Rc<Self>, by: Hello, sender: Process) {
        let verdict = self.core.mesh.ask(Question::Welcomed(by)).await;
        if matches!(verdict, Some(Verdict::Welcome(_))) && self.cluster.inner.world.is_alive(sender) {
            self.open().borrow_mut().outgoing.insert(by.node, sender);
            for core in self.cluster.node(self.endpoint.node).cores.borrow().iter() {
                core.runner.note_link(by.node, true);
            }
        }
    }

    /// Reports a welcome of an old copy, or of a start that an intact disk does not hold yet.
    fn check_welcome(&self, hello: &Hello) {
        let (cluster, node, peer) = (&self.cluster, self.endpoint.node, hello.node);
        let stored = stored_starts(cluster, node).filter(|_| !cluster.node(node).expects_damage.get());
        // A removed node may have missed the starts that expose a copy.
        let reason = if cluster.has_old_copy(peer) && cluster.presence(node) == Presence::Member {
            "it runs on an old copy of its directory"
        } else if stored.is_some_and(|starts| starts.peer(peer).map(|it| it.start) != Some(hello.incarnation))
        {
            "its start is not on disk"
        } else {
            return;
        };
        cluster.inner.observer.borrow_mut().report(InvariantViolation::WrongWelcome { node, peer, reason });
    }
}

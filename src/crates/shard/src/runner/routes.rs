//! Routing of parcels: replies to callers on this core are delivered at once, all other parcels leave
//! through the mesh to another core of this node, or through a link to another node.
//!
//! Invariants:
//! - A reply always fits into a queue; if necessary it is shortened. So no caller waits in vain. If another
//!   parcel does not fit, Raft resends its messages, and the origin of a call is informed.
//! - A parcel for another core of this node is forwarded to it.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use distribkv_base::ids::{CoreId, NodeId, ShardId};
use distribkv_cluster::members::Catalog;
use distribkv_cluster::members::placement::Announcements;
use distribkv_cluster::place::system_group;
use distribkv_env::Instant;

use crate::calls::directory::{Directory, LeaderUpdate};
use crate::calls::waits::{NewWait, ToLeader, Waits};
use crate::calls::{Calls, Moment, Sending};
use crate::route::call::{Failure, FailureKind};
use crate::route::export::{Export, ExportKind};
use crate::route::outbox::Outbox;
use crate::route::parcel::{Call, Parcel, Reply};
use crate::route::wait::{WaitKind, WaitMessage};
use crate::runner::event::{Event, MeshItem};
use crate::runner_config::Config;
use crate::turn::{Notice, Output};

/// Capacity that the event and parcel queues keep between turns.
pub(super) const QUEUE_CAPACITY_KEPT: usize = 4096;

/// The most items that are queued for another core. Further items are dropped or refused, as on a link.
const MESH_ITEMS_MAX: usize = 64 << 10;

/// The queues of a core, and the calls that its edge has in flight.
pub(super) struct Routes {
    config: Rc<Config>,
    calls: Calls,
    pub(super) waits: Waits,
    directory: Directory,
    inbox: VecDeque<Event>,
    /// When the first event of the inbox arrived.
    inbox_since: Option<Instant>,
    /// The calls to each created keyspace since the inbox was half full.
    late_calls: BTreeMap<ShardId, usize>,
    links: Outbox<NodeId>,
    mesh: BTreeMap<CoreId, VecDeque<MeshItem>>,
    /// Buffers for the calls, events and parcels of a turn. They are empty between turns, and keep their
    /// memory.
    sendings: Vec<Sending>,
    events: VecDeque<Event>,
    parcels: Vec<(NodeId, Parcel)>,
}

impl Routes {
    pub(super) fn new(config: Rc<Config>) -> Self {
        Self {
            calls: Calls::new(Rc::clone(&config)),
            waits: Waits::new(&config),
            directory: Directory::new(config.layout.groups()),
            inbox: VecDeque::new(),
            inbox_since: None,
            late_calls: BTreeMap::new(),
            links: Outbox::new(config.limits.outbox_bytes_max),
            mesh: BTreeMap::new(),
            sendings: Vec::new(),
            events: VecDeque::new(),
            parcels: Vec::new(),
            config,
        }
    }

    /// The core of a group's replica, whether or not the group exists.
    pub(super) fn core_of(&self, id: ShardId) -> CoreId {
        self.config.layout.core_of(id)
    }

    pub(super) fn calls(&self) -> &Calls {
        &self.calls
    }

    /// The calls, for changes that send none.
    pub(super) fn calls_mut(&mut self) -> &mut Calls {
        &mut self.calls
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.directory
    }

    pub(super) fn directory_mut(&mut self) -> &mut Directory {
        &mut self.directory
    }

    // ---- waits for keys ----

    /// Returns the number of the wait, unless it has ended at once.
    pub(super) fn add_wait(&mut self, wait: NewWait, now: Instant) -> Option<u64> {
        let (number, parcel) = self.waits.add(wait, &Moment { now, directory: &self.directory })?;
        self.send_to_leader(parcel);
        Some(number)
    }

    /// Returns whether there is a parcel to send.
    pub(super) fn remove_wait(&mut self, shard: ShardId, number: u64) -> bool {
        let Some(parcel) = self.waits.remove(shard, number) else { return false };
        self.send_to_leader(parcel);
        true
    }

    pub(super) fn tick_waits(&mut self, now: Instant) {
        for parcel in self.waits.tick(now) {
            self.send_to_leader(parcel);
        }
    }

    fn send_to_leader(&mut self, (leader, parcel): ToLeader) {
        if leader == self.config.node() { self.deliver(parcel) } else { self.try_link(leader, parcel) }
    }

    // ---- the inbox ----

    /// Queues an event for the next turn.
    pub(super) fn enter(&mut self, event: Event) {
        self.inbox.push_back(event);
    }

    /// Records when the inbox became non-empty.
    pub(super) fn note_waiting(&mut self, now: impl Fn() -> Instant) {
        if !self.inbox.is_empty() && self.inbox_since.is_none() {
            self.inbox_since = Some(now());
        }
    }

    /// When the first event of the inbox arrived.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.inbox_since
    }

    /// The number of queued events, and when the first of them arrived. The next one restarts that time.
    pub(super) fn begin_turn(&mut self) -> (u64, Option<Instant>) {
        (self.inbox.len() as u64, self.inbox_since.take())
    }

    /// Whether events are queued.
    pub(super) fn has_events(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Takes the queued events. [`Self::return_events`] gives the buffer back.
    pub(super) fn take_events(&mut self) -> VecDeque<Event> {
        self.late_calls.clear();
        std::mem::replace(&mut self.inbox, std::mem::take(&mut self.events))
    }

    /// Returns the empty buffer of the events.
    pub(super) fn return_events(&mut self, mut events: VecDeque<Event>) {
        events.shrink_to(QUEUE_CAPACITY_KEPT);
        self.events = events;
    }

    /// An empty buffer for the parcels of a turn. [`Self::route`] takes it back.
    pub(super) fn take_parcels(&mut self) -> Vec<(NodeId, Parcel)> {
        std::mem::take(&mut self.parcels)
    }

    // ---- the outbox ----

    /// The nodes that parcels are queued for.
    pub(super) fn waiting_links(&self) -> Vec<NodeId> {
        self.links.waiting().collect()
    }

    /// Takes the parcels for a node.
    pub(super) fn take_link(&mut self, node: NodeId) -> VecDeque<Parcel> {
        self.links.take(node)
    }

    /// Follows the catalog of an activated cluster.
    pub(super) fn note_members(&mut self, members: &Catalog) {
        self.links.retain(|node| members.node(node).is_some());
        self.directory.forget(members.deleted_groups());
        if let Some(placement) = members.placement() {
            self.directory.place(placement.shards(), self.config.node());
        }
        self.calls.set_created(members.keyspaces().groups().map(|(_, group)| group.id()));
        self.directory.touch();
    }

    /// The other cores of this node that messages are queued for.
    pub(super) fn waiting_mesh(&self) -> Vec<CoreId> {
        self.mesh.iter().filter(|(_, items)| !items.is_empty()).map(|(core, _)| *core).collect()
    }

    /// Takes the messages for another core of this node.
    pub(super) fn take_mesh(&mut self, core: CoreId) -> VecDeque<MeshItem> {
        self.mesh.remove(&core).unwrap_or_default()
    }

    /// Queues a parcel for another node, or drops it if the queue is full.
    pub(super) fn try_link(&mut self, node: NodeId, parcel: Parcel) {
        let _ = self.links.push(node, parcel);
    }

    /// Takes the parcels and reports from the output of the replicas, and routes them.
    pub(super) fn route(&mut self, out: &mut Output, now: Instant) {
        let mut parcels = std::mem::take(&mut out.parcels);
        self.with_sendings(|routes, sendings| {
            let own = routes.config.node();
            routes.calls.warm(parcels.iter().filter_map(|(node, parcel)| match parcel {
                Parcel::Reply(reply) if *node == own => Some(reply.id.number),
                _ => None,
            }));
            for (node, parcel) in parcels.drain(..) {
                routes.route_parcel(node, parcel, now, sendings);
            }
            parcels.shrink_to(QUEUE_CAPACITY_KEPT);
            routes.parcels = parcels;
            for news in out.news.drain(..) {
                routes.broadcast(&MeshItem::Leader(news));
                routes.learn(news, now, sendings);
            }
        });
        for (core, receipt) in out.receipts.drain(..) {
            self.push_mesh(core, MeshItem::Receipt(receipt.into()));
        }
        for notice in out.notices.drain(..) {
            self.take_notice(&notice, now);
            self.broadcast(&MeshItem::Notice(notice));
        }
    }

    /// Queues a message for every other core of this node.
    pub(super) fn broadcast(&mut self, item: &MeshItem) {
        let own = self.config.core();
        for core in (0..self.config.layout.cores).map(CoreId).filter(|core| *core != own) {
            self.push_mesh(core, item.clone());
        }
    }

    /// Handles the report of a replica of this node.
    pub(super) fn take_notice(&mut self, notice: &Notice, now: Instant) {
        match notice {
            Notice::TermEnd(end) => {
                self.with_calls(now, |calls, moment, out| calls.term_ended(end, moment, out));
            }
            Notice::Lag { shard, is_lagging } => self.directory.note_lag(*shard, *is_lagging),
            &Notice::Presence { node, is_present } => self.enter(Event::Presence { node, is_present }),
            Notice::MemoryShort => self.enter(Event::MemoryShort),
            Notice::Announced => self.enter(Event::Announced),
            Notice::Links => self.enter(Event::Links),
            Notice::Posted => self.enter(Event::Posted),
        }
    }

    /// Runs an action that may send calls, and routes these calls.
    pub(super) fn with_sendings<T>(&mut self, act: impl FnOnce(&mut Self, &mut Vec<Sending>) -> T) -> T {
        let mut sendings = std::mem::take(&mut self.sendings);
        let result = act(self, &mut sendings);
        self.route_calls(&mut sendings);
        self.sendings = sendings;
        result
    }

    fn route_parcel(&mut self, node: NodeId, parcel: Parcel, now: Instant, sendings: &mut Vec<Sending>) {
        if node != self.config.node() {
            self.push_link(node, parcel);
            return;
        }
        match parcel {
            Parcel::Reply(reply) if reply.id.core == self.config.core() => {
                let Self { calls, directory, .. } = self;
                calls.reply(reply, &Moment { now, directory }, sendings);
            }
            Parcel::Wait(wake) if wake.origin.core == self.config.core() => self.waits.receive(wake),
            parcel @ Parcel::Wait(_) => self.deliver(parcel),
            parcel => {
                let core = self.core_for(&parcel);
                self.push_mesh(core, MeshItem::Parcel(parcel));
            }
        }
    }

    /// Queues a parcel for another node. If the queue is full, a long reply is replaced by a short one,
    /// which always fits. Other parcels are dropped: Raft resends its messages, and requests time out.
    pub(super) fn push_link(&mut self, node: NodeId, parcel: Parcel) {
        if let Err(Parcel::Reply(mut reply)) = self.links.push(node, parcel) {
            reply.shorten();
            let pushed = self.links.push(node, Parcel::Reply(reply));
            assert!(pushed.is_ok(), "a short reply to node {node} found no room");
        }
    }

    pub(super) fn learn(&mut self, news: LeaderUpdate, now: Instant, sendings: &mut Vec<Sending>) {
        if self.directory.learn(news) {
            self.waits.follow(&self.directory);
            let Self { calls, directory, .. } = self;
            calls.leader_changed(news.shard, &Moment { now, directory }, sendings);
        }
    }

    /// Learns the leaders of placed shards from the announcements of the other nodes.
    pub(super) fn follow_announcements(&mut self, mut announced: Announcements, now: Instant) {
        announced.remove(&self.config.node());
        let (changed, ends) = self.directory.follow(&announced, self.config.planted);
        self.waits.follow(&self.directory);
        self.with_calls(now, |calls, moment, out| {
            for shard in changed {
                calls.leader_changed(shard, moment, out);
            }
            for end in &ends {
                calls.term_ended(end, moment, out);
            }
        });
    }

    /// Runs an action on the calls of this core, and routes the calls that it sends.
    pub(super) fn with_calls<T>(
        &mut self,
        now: Instant,
        act: impl FnOnce(&mut Calls, &Moment<'_>, &mut Vec<Sending>) -> T,
    ) -> T {
        self.with_sendings(|routes, sendings| {
            let Self { calls, directory, .. } = routes;
            act(calls, &Moment { now, directory }, sendings)
        })
    }

    /// Routes calls: into the inbox if the replica is on this core, otherwise to its core or node.
    fn route_calls(&mut self, sendings: &mut Vec<Sending>) {
        for (node, call) in sendings.drain(..) {
            let core = self.core_of(call.shard);
            if node != self.config.node() {
                if let Err(Parcel::Call(call)) = self.links.push(node, Parcel::Call(call)) {
                    self.refuse_overload(&call);
                }
            } else if core == self.config.core() {
                self.inbox.push_back(Event::Parcel(Parcel::Call(call)));
            } else {
                self.push_mesh(core, MeshItem::Parcel(Parcel::Call(call)));
            }
        }
    }

    /// Refuses a call of this node that did not fit into a queue.
    fn refuse_overload(&mut self, call: &Call) {
        let outcome = Err(Failure::of(FailureKind::Overloaded));
        let reply = Parcel::Reply(Reply { id: call.id, outcome });
        if call.id.core == self.config.core() {
            self.inbox.push_back(Event::Parcel(reply));
        } else if call.id.core.0 < self.config.layout.cores {
            self.push_mesh(call.id.core, MeshItem::Parcel(reply));
        }
    }

    /// Accepts a parcel from a link or the mesh, and forwards it if it is for another core of this node.
    pub(super) fn deliver(&mut self, parcel: Parcel) {
        let core = self.core_for(&parcel);
        if core != self.config.core() {
            return self.push_mesh(core, MeshItem::Parcel(parcel));
        }
        if self.admit(&parcel) {
            return self.inbox.push_back(Event::Parcel(parcel));
        }
        if let Parcel::Call(call) = parcel {
            self.answer_overload(&call);
        }
    }

    /// Whether a parcel fits into the inbox. Of its second half, the calls to a created keyspace leave as
    /// much as they take.
    fn admit(&mut self, parcel: &Parcel) -> bool {
        let free = self.config.limits.inbox_max.saturating_sub(self.inbox.len());
        match parcel {
            Parcel::Reply(_) => true,
            _ if free == 0 => false,
            _ if is_dispensable(parcel) => free > self.inbox.len(),
            Parcel::Call(call) if free < self.inbox.len() && call.shard.0 >= self.config.layout.groups() => {
                let own = self.late_calls.entry(call.shard).or_default();
                *own += 1;
                *own <= free
            }
            _ => true,
        }
    }

    /// The core of this node that handles a parcel.
    fn core_for(&self, parcel: &Parcel) -> CoreId {
        let own = self.config.core();
        let core = match parcel {
            Parcel::Reply(reply) => reply.id.core,
            Parcel::TablePart(part) => part.core,
            Parcel::Export(Export { id, kind: ExportKind::Answer(_), .. }) => id.core,
            Parcel::Wait(WaitMessage { origin, kind: WaitKind::Wake(..), .. }) => origin.core,
            Parcel::Members(_) => CoreId(0),
            Parcel::Sign(_) | Parcel::Hearsay(_) => self.core_of(system_group(self.config.layout.shards)),
            other => other.group().map_or(own, |group| self.core_of(group)),
        };
        if core.0 < self.config.layout.cores { core } else { own }
    }

    pub(super) fn push_mesh(&mut self, core: CoreId, item: MeshItem) {
        assert!(core != self.config.core(), "core {core} sends to itself by mesh");
        let queue = self.mesh.entry(core).or_default();
        let always_fits = match &item {
            MeshItem::Parcel(Parcel::Call(call)) => {
                queue.len() < 2 * MESH_ITEMS_MAX && call.request.is_renewal()
            }
            MeshItem::Parcel(parcel) => matches!(parcel, Parcel::Reply(_)),
            MeshItem::Receipt(_) => true,
            MeshItem::Leader(_) | MeshItem::Notice(_) | MeshItem::Reserve { .. } | MeshItem::LogHolds(_) => {
                true
            }
            MeshItem::StatusAsk { .. } | MeshItem::GroupStatusAsk { .. } | MeshItem::StatusReply { .. } => {
                true
            }
            MeshItem::SnapshotAsk(_) | MeshItem::SnapshotReply { .. } | MeshItem::TableDamaged { .. } => true,
        };
        let items_max = match &item {
            MeshItem::Parcel(parcel) if is_dispensable(parcel) => MESH_ITEMS_MAX / 2,
            _ => MESH_ITEMS_MAX,
        };
        if always_fits || queue.len() < items_max {
            queue.push_back(item);
            return;
        }
        if let MeshItem::Parcel(Parcel::Call(call)) = item {
            self.answer_overload(&call);
        }
    }

    /// Refuses a call of any node that did not fit into a queue.
    pub(super) fn answer_overload(&mut self, call: &Call) {
        if call.id.node == self.config.node() {
            self.refuse_overload(call);
        } else {
            let outcome = Err(Failure::of(FailureKind::Overloaded));
            let _ = self.links.push(call.id.node, Parcel::Reply(Reply { id: call.id, outcome }));
        }
    }
}

/// Whether a parcel gets only the first half of a queue. Waits come and go in masses, and their lists
/// repair a loss.
fn is_dispensable(parcel: &Parcel) -> bool {
    matches!(parcel, Parcel::Wait(WaitMessage { kind: WaitKind::Add { .. } | WaitKind::Remove(_), .. }))
}

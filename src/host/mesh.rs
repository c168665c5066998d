//! Connects the cores of one node: one bounded channel from each core to each other core.
//!
//! The runner of a core queues items for other cores. One task for each other core sends them in batches. The
//! channels also carry what concerns the whole node: hellos for admission on core 0, its verdicts, the
//! permission to vote, draining and stopping.
//!
//! Invariants:
//! - Items from one core to another arrive in the order in which they were queued.
//! - The runner never waits for a channel: only the sending task does. The runner limits its own queue.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_cluster::admission::{Admission, Hello, LinkPlace, Verdict};
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_env::signal::{AnswerReceiver, AnswerSender, Signal, answer};
use distribkv_shard::{MeshItem, Runner};
use tokio::sync::mpsc::{self, Receiver, Sender};

use crate::host::link::LinkStatus;
use crate::host::monitor::item::MonitorItem;
use crate::host::peers::Peers;

/// The capacity of a channel, in batches. The runner limits the items that wait for room.
const BATCHES_MAX: usize = 64;

/// The most questions and link reports that are queued for core 0. Further ones are dropped. Their senders
/// repeat them with the next connection attempt. The items of monitors have the same limit.
const DROPPABLE_ITEMS_MAX: usize = 1024;

/// A message from one core of a node to another.
#[derive(Debug)]
pub enum NodeItem {
    /// An item of the runner.
    Shard(MeshItem),
    /// An item of the monitor.
    Monitor(Box<MonitorItem>),
    /// To core 0: a question for admission.
    Ask {
        /// The asking core.
        from: CoreId,
        /// The number of the question.
        number: u64,
        question: Question,
    },
    /// From core 0: the answer of admission.
    Verdict {
        /// The number of the question.
        number: u64,
        verdict: Verdict,
    },
    /// From core 0: close the incoming link with this number, because a newer link replaces it.
    CloseLink(u64),
    /// To core 0: the status of this core's link to a node.
    LinkStatus(NodeId, LinkStatus),
    /// To core 0: this core's replicas have applied all entries that were committed at startup.
    CaughtUp,
    /// To core 0: a replica of this core has the record of a mirror.
    MirrorFound,
    /// From core 0: the catalog that the node has adopted.
    Members(Arc<Catalog>),
    /// From core 0: this node may vote and acknowledge.
    Entitled,
    /// From core 0: the node shuts down.
    Drain,
    /// To core 0: this core's edge has no more streams, and its replicas lead no shard.
    Drained,
    /// From core 0: seal the lanes and stop.
    Stop,
}

/// A question for admission.
#[derive(Clone, Copy, Debug)]
pub enum Question {
    /// Whether to accept a node that sent this hello on an incoming link.
    Admit(Hello, LinkPlace),
    /// Whether to accept the node that welcomed this one with this hello, and count its approval.
    Welcomed(Hello),
}

type Batch = VecDeque<NodeItem>;

/// The channel ends of one core, before its executor starts.
pub struct MeshEnds {
    core: CoreId,
    senders: BTreeMap<CoreId, Sender<Batch>>,
    receivers: BTreeMap<CoreId, Receiver<Batch>>,
}

impl MeshEnds {
    /// The core that these ends belong to.
    #[must_use]
    pub fn core(&self) -> CoreId {
        self.core
    }
}

/// Creates the channels of a node with `cores` cores, and returns the ends of each core.
#[must_use]
pub fn mesh(cores: u32) -> Vec<MeshEnds> {
    let mut ends: Vec<MeshEnds> = (0..cores)
        .map(|core| MeshEnds { core: CoreId(core), senders: BTreeMap::new(), receivers: BTreeMap::new() })
        .collect();
    for from in 0..cores {
        for to in (0..cores).filter(|to| *to != from) {
            let (sender, receiver) = mpsc::channel(BATCHES_MAX);
            ends[from as usize].senders.insert(CoreId(to), sender);
            ends[to as usize].receivers.insert(CoreId(from), receiver);
        }
    }
    ends
}

/// The connection of one core to the other cores of its node.
#[derive(Clone)]
pub struct Mesh<E: Env> {
    env: E,
    core: CoreId,
    cores: u32,
    runner: Runner<E>,
    /// Only on core 0.
    admission_service: Option<AdmissionService<E>>,
    state: Rc<MeshState>,
}

/// The services of core 0 for other nodes.
#[derive(Clone)]
pub struct AdmissionService<E: Env> {
    /// Decides whether other nodes are accepted, and whether this node may vote.
    pub admission: Admission<E>,
    /// Tracks the links to them.
    pub peers: Rc<RefCell<Peers>>,
}

#[derive(Default)]
struct MeshState {
    /// Items for each core, except those of the runner.
    queued: RefCell<BTreeMap<CoreId, Batch>>,
    /// Wakes the task that sends to each core.
    senders: RefCell<BTreeMap<CoreId, Signal>>,
    links: RefCell<BTreeMap<NodeId, Signal>>,
    questions: RefCell<BTreeMap<u64, AnswerSender<Verdict>>>,
    last_question: Cell<u64>,
    /// The incoming links by number, each with the signal that closes it.
    incoming: RefCell<BTreeMap<u64, Signal>>,
    last_incoming: Cell<u64>,
    is_draining: Cell<bool>,
    drained: Cell<u32>,
    draining: Signal,
    all_drained: Signal,
    is_entitled: Cell<bool>,
    caught_up: Cell<u32>,
    /// The received items that the monitor has not taken yet.
    for_monitor: RefCell<VecDeque<MonitorItem>>,
    monitor_wake: Signal,
}

/// An incoming link of this core.
pub struct Incoming {
    /// Its core and number.
    pub place: LinkPlace,
    /// Raised when a newer link replaces this one.
    pub closed: Signal,
    state: Rc<MeshState>,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.state.incoming.borrow_mut().remove(&self.place.number);
    }
}

impl<E: Env> Mesh<E> {
    /// Connects a core. From now on, items that its runner queues for other cores are sent.
    #[must_use]
    pub fn connect(env: E, ends: MeshEnds, runner: Runner<E>, service: Option<AdmissionService<E>>) -> Self {
        assert_eq!(service.is_some(), ends.core == CoreId(0), "only core 0 has the admission service");
        let cores = u32::try_from(ends.senders.len()).expect("a node has few cores") + 1;
        let state = Rc::new(MeshState::default());
        let mesh = Self { env, core: ends.core, cores, runner, admission_service: service, state };
        for (to, sender) in ends.senders {
            mesh.spawn_sender(to, sender);
        }
        for (from, receiver) in ends.receivers {
            mesh.spawn_receiver(from, receiver);
        }
        let (dispatcher, outgoing) = (mesh.clone(), mesh.runner.outgoing());
        mesh.env.spawn(async move {
            loop {
                outgoing.wait().await;
                dispatcher.dispatch();
            }
        });
        mesh
    }

    /// The signal that is raised when parcels are queued for a node.
    #[must_use]
    pub fn link_signal(&self, node: NodeId) -> Signal {
        self.state.links.borrow_mut().entry(node).or_default().clone()
    }

    /// Asks admission. There is no answer if admission has ended or is overloaded.
    #[must_use]
    pub fn ask(&self, question: Question) -> AnswerReceiver<Verdict> {
        let (sender, receiver) = answer();
        if let Some(service) = &self.admission_service {
            self.judge(service, question, |verdict| sender.send(verdict));
            return receiver;
        }
        let number = self.state.last_question.get() + 1;
        self.state.last_question.set(number);
        let mut questions = self.state.questions.borrow_mut();
        questions.retain(|_, question| question.is_awaited());
        questions.insert(number, sender);
        self.send_or_drop(NodeItem::Ask { from: self.core, number, question });
        receiver
    }

    /// Core 0: passes a question to admission, and its verdict to `then`.
    fn judge(&self, service: &AdmissionService<E>, question: Question, then: impl FnOnce(Verdict) + 'static) {
        let (mesh, peers) = (self.clone(), Rc::clone(&service.peers));
        match question {
            Question::Admit(hello, place) => {
                let decision = service.admission.admit(hello, place);
                self.env.spawn(async move {
                    let Some(decision) = decision.await else { return };
                    // Close the links first: admission relies on that, even if the verdict is not awaited.
                    for link in decision.closes {
                        mesh.close(link);
                    }
                    let text = peers.borrow_mut().hello_judged(&hello, &decision.verdict);
                    if let Some(text) = text {
                        tracing::warn!("{text}");
                    }
                    then(decision.verdict);
                });
            }
            Question::Welcomed(by) => {
                let verdict = service.admission.welcomed(by);
                self.env.spawn(async move {
                    if let Some(verdict) = verdict.await {
                        then(verdict);
                    }
                });
            }
        }
    }

    /// Core 0: puts a stored catalog into effect on every core, and closes the links of departed nodes.
    pub(super) fn set_members(&self, catalog: &Arc<Catalog>, closes: Vec<LinkPlace>) {
        for link in closes {
            self.close(link);
        }
        self.broadcast(|| NodeItem::Members(Arc::clone(catalog)));
        self.receive(NodeItem::Members(Arc::clone(catalog)));
    }

    /// Core 0: closes a link on the core that holds it.
    fn close(&self, link: LinkPlace) {
        if link.core == self.core {
            self.receive(NodeItem::CloseLink(link.number));
        } else {
            self.send(link.core, NodeItem::CloseLink(link.number));
        }
    }

    /// Registers a new incoming link of this core. Dropping the result removes it.
    #[must_use]
    pub fn incoming(&self) -> Incoming {
        let number = self.state.last_incoming.get() + 1;
        self.state.last_incoming.set(number);
        let closed = Signal::default();
        self.state.incoming.borrow_mut().insert(number, closed.clone());
        let place = LinkPlace { core: self.core, number };
        Incoming { place, closed, state: Rc::clone(&self.state) }
    }

    /// Passes the status of any core's link to the services of core 0.
    pub fn report_link(&self, of: NodeId, status: LinkStatus) {
        let Some(AdmissionService { admission, peers }) = &self.admission_service else {
            return self.send_or_drop(NodeItem::LinkStatus(of, status));
        };
        match &status {
            LinkStatus::Refused(refusal) => admission.refused(of, *refusal),
            LinkStatus::RefusedByStranger(refusal) => admission.refused_by_stranger(of, *refusal),
            LinkStatus::Down(_) | LinkStatus::Tls(_) | LinkStatus::WrongNode(_) => admission.unreachable(of),
            LinkStatus::Up | LinkStatus::PeerRefused(_) => {}
        }
        let text = peers.borrow_mut().link_changed(of, status);
        if let Some(text) = text {
            tracing::error!("{text}");
        }
    }

    /// Reports to core 0 that this core's replicas have applied all entries that were committed at startup.
    pub fn caught_up(&self) {
        if self.core == CoreId(0) {
            self.receive(NodeItem::CaughtUp);
        } else {
            self.send(CoreId(0), NodeItem::CaughtUp);
        }
    }

    /// Reports to admission that a replica of this core has the record of a mirror.
    pub(super) fn mirror_found(&self) {
        match &self.admission_service {
            Some(service) => service.admission.mirror_found(),
            None => self.send(CoreId(0), NodeItem::MirrorFound),
        }
    }

    /// Core 0: the number of cores that still apply entries which were committed at startup.
    #[must_use]
    pub fn cores_catching_up(&self) -> u32 {
        self.cores - self.state.caught_up.get()
    }

    /// The number of cores of the node.
    #[must_use]
    pub fn cores(&self) -> u32 {
        self.cores
    }

    /// Whether this node may vote, as far as this core knows.
    #[must_use]
    pub fn is_entitled(&self) -> bool {
        self.state.is_entitled.get()
    }

    /// Core 0: informs every core that the node may vote.
    pub fn entitle_all(&self) {
        self.broadcast(|| NodeItem::Entitled);
        self.receive(NodeItem::Entitled);
    }

    /// Core 0: starts to drain every core.
    pub fn drain_all(&self) {
        self.broadcast(|| NodeItem::Drain);
        self.receive(NodeItem::Drain);
    }

    /// Core 0: stops every core, after it has sealed its lanes.
    pub fn stop_all(&self) {
        self.broadcast(|| NodeItem::Stop);
        self.receive(NodeItem::Stop);
    }

    /// Raised when the node starts to drain.
    #[must_use]
    pub fn draining(&self) -> Signal {
        self.state.draining.clone()
    }

    /// Reports to core 0 that this core is drained.
    pub fn drained(&self) {
        if self.core == CoreId(0) {
            self.receive(NodeItem::Drained);
        } else {
            self.send(CoreId(0), NodeItem::Drained);
        }
    }

    /// Core 0: raised when every core is drained.
    #[must_use]
    pub fn all_drained(&self) -> Signal {
        self.state.all_drained.clone()
    }

    /// Sends an item to the monitor of a core, which may be this one. Drops it if the core does not exist, or
    /// if too many items are queued.
    pub fn send_to_monitor(&self, to: CoreId, item: MonitorItem) {
        let item = NodeItem::Monitor(Box::new(item));
        let queued = self.state.queued.borrow().get(&to).map_or(0, Batch::len);
        if to == self.core {
            self.receive(item);
        } else if to.0 < self.cores && queued < DROPPABLE_ITEMS_MAX {
            self.send(to, item);
        }
    }

    /// Waits for the next item for the monitor of this core.
    pub async fn next_monitor_item(&self) -> MonitorItem {
        loop {
            if let Some(item) = self.state.for_monitor.borrow_mut().pop_front() {
                return item;
            }
            self.state.monitor_wake.wait().await;
        }
    }

    fn broadcast(&self, item: impl Fn() -> NodeItem) {
        for core in (0..self.cores).map(CoreId).filter(|core| *core != self.core) {
            self.send(core, item());
        }
    }

    /// Sends an item to core 0, or drops it if too many are queued.
    fn send_or_drop(&self, item: NodeItem) {
        let queued = self.state.queued.borrow().get(&CoreId(0)).map_or(0, Batch::len);
        if queued < DROPPABLE_ITEMS_MAX {
            self.send(CoreId(0), item);
        }
    }

    fn send(&self, to: CoreId, item: NodeItem) {
        self.state.queued.borrow_mut().entry(to).or_default().push_back(item);
        if let Some(sender) = self.state.senders.borrow().get(&to) {
            sender.raise();
        }
    }

    /// Wakes the tasks that send the items of the runner.
    fn dispatch(&self) {
        for core in self.runner.waiting_mesh() {
            if let Some(sender) = self.state.senders.borrow().get(&core) {
                sender.raise();
            }
        }
        for node in self.runner.waiting_links() {
            match self.runner.members().node(node) {
                Some(_) => self.link_signal(node).raise(),
                None => self.runner.drop_link(node),
            }
        }
    }

    fn spawn_sender(&self, to: CoreId, sender: Sender<Batch>) {
        let signal = Signal::default();
        self.state.senders.borrow_mut().insert(to, signal.clone());
        let mesh = self.clone();
        self.env.spawn(async move {
            loop {
                let mut batch = mesh.state.queued.borrow_mut().remove(&to).unwrap_or_default();
                batch.extend(mesh.runner.take_mesh(to).into_iter().map(NodeItem::Shard));
                if batch.is_empty() {
                    signal.wait().await;
                } else if sender.send(batch).await.is_err() {
                    // The other core has stopped, so this node is stopping.
                    return;
                }
            }
        });
    }

    fn spawn_receiver(&self, from: CoreId, mut receiver: Receiver<Batch>) {
        let mesh = self.clone();
        self.env.spawn(async move {
            while let Some(batch) = receiver.recv().await {
                for item in batch {
                    mesh.receive(item);
                }
            }
            // Core 0 has stopped. Its last `Stop` may have been lost because the channel was full.
            if from == CoreId(0) {
                mesh.receive(NodeItem::Stop);
            }
        });
    }

    fn receive(&self, item: NodeItem) {
        match item {
            NodeItem::Shard(item) => self.runner.deliver_mesh(item),
            NodeItem::Monitor(item) => {
                let mut waiting = self.state.for_monitor.borrow_mut();
                if waiting.len() < DROPPABLE_ITEMS_MAX {
                    waiting.push_back(*item);
                    self.state.monitor_wake.raise();
                }
            }
            NodeItem::Ask { from, number, question } => {
                let Some(service) = &self.admission_service else { return };
                let mesh = self.clone();
                self.judge(service, question, move |verdict| {
                    mesh.send(from, NodeItem::Verdict { number, verdict });
                });
            }
            NodeItem::Verdict { number, verdict } => {
                if let Some(question) = self.state.questions.borrow_mut().remove(&number) {
                    question.send(verdict);
                }
            }
            NodeItem::CloseLink(number) => {
                if let Some(closed) = self.state.incoming.borrow().get(&number) {
                    closed.raise();
                }
            }
            NodeItem::LinkStatus(of, status) => self.report_link(of, status),
            NodeItem::Members(catalog) => {
                self.state.links.borrow_mut().retain(|node, _| catalog.node(*node).is_some());
                self.runner.set_members(&catalog);
            }
            NodeItem::CaughtUp => self.state.caught_up.set(self.state.caught_up.get() + 1),
            NodeItem::MirrorFound => self.mirror_found(),
            NodeItem::Entitled => {
                self.state.is_entitled.set(true);
                self.runner.entitle();
            }
            NodeItem::Drain => {
                if !self.state.is_draining.replace(true) {
                    self.runner.drain();
                    self.state.draining.raise();
                }
            }
            NodeItem::Drained => {
                self.state.drained.set(self.state.drained.get() + 1);
                if self.state.drained.get() == self.cores {
                    self.state.all_drained.raise();
                }
            }
            NodeItem::Stop => self.runner.stop(),
        }
    }
}

//! A simulated packet network between the cores of all nodes. Packets can be lost, delayed, duplicated,
//! reordered or held back.
//!
//! The outcome of a packet is drawn when it is sent. It is delivered to the inbox of its endpoint after the
//! drawn delay. Links are directed, from node to node. Each has its own [`LinkConfig`] and [`LinkState`]:
//!
//! ```text
//! open ──── packets are delivered
//! cut  ──── packets are lost, those in flight included
//! held ──── packets wait, and are all delivered when the link is opened again
//! ```
//!
//! Invariants:
//! - Packets that an ended process sends are lost.
//! - A FIFO link neither reorders nor duplicates packets.
//! - The numbers of packets in flight and in an inbox are bounded. Excess packets are dropped.
//!
//! There are no connections: [`crate::cluster`] simulates the hello of a link with packets. A packet outlives
//! the process that sent it, and can reach the next process of its receiver.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_env::signal::Signal;

use crate::executor::{WorldHandle, WorldTime};
use crate::random::{Chance, Random};

/// The sender or receiver of packets: one core of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    pub node: NodeId,
    pub core: CoreId,
}

/// Whether a link keeps the order of its packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkOrder {
    /// Each packet has its own delay, and can be duplicated.
    Unordered,
    /// Packets between two endpoints are delivered once and in the order sent, as over one TCP connection.
    Fifo,
}

/// The settings of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkConfig {
    /// The minimum delay, in microseconds.
    pub delay_us_min: u64,
    /// The maximum normal delay, in microseconds.
    pub delay_us_max: u64,
    /// The probability that a packet is late.
    pub late: Chance,
    /// The maximum delay of a late packet, in microseconds.
    pub late_us_max: u64,
    /// The probability that a packet is lost.
    pub loss: Chance,
    /// The probability that a packet is duplicated.
    pub duplicate: Chance,
    /// The maximum delay of a duplicate, in microseconds.
    pub duplicate_us_max: u64,
    /// Whether the order of packets is kept.
    pub order: LinkOrder,
}

impl LinkConfig {
    /// A link with these delays that loses and duplicates no packets.
    #[must_use]
    pub const fn reliable(delay_us_min: u64, delay_us_max: u64) -> Self {
        Self {
            delay_us_min,
            delay_us_max,
            late: Chance::NEVER,
            late_us_max: delay_us_max,
            loss: Chance::NEVER,
            duplicate: Chance::NEVER,
            duplicate_us_max: delay_us_max,
            order: LinkOrder::Unordered,
        }
    }
}

/// The settings of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The default of links between nodes.
    pub link: LinkConfig,
    /// The link between cores of one node.
    pub within_node: LinkConfig,
    /// The most packets in flight or held, on all links together.
    pub in_flight_max: usize,
    /// The most packets in an inbox.
    pub inbox_max: usize,
}

impl NetworkConfig {
    /// Reliable links between nodes with these delays. Packets between cores of one node take up to 10 µs and
    /// stay in order.
    #[must_use]
    pub const fn reliable(delay_us_min: u64, delay_us_max: u64) -> Self {
        Self {
            link: LinkConfig::reliable(delay_us_min, delay_us_max),
            within_node: LinkConfig { order: LinkOrder::Fifo, ..LinkConfig::reliable(1, 10) },
            in_flight_max: 1 << 16,
            inbox_max: 1 << 12,
        }
    }
}

/// The state of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// Packets are delivered.
    #[default]
    Open,
    /// Packets are lost.
    Cut,
    /// Packets are held back.
    Held,
}

/// Packet counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Sent packets.
    pub sent: u64,
    /// Packets delivered to an inbox, duplicates included.
    pub delivered: u64,
    /// Packets lost at random or on a cut link.
    pub lost: u64,
    /// Packets dropped because too many were in flight, or because the inbox was full or missing.
    pub dropped: u64,
    /// Duplicated packets.
    pub duplicated: u64,
}

/// A handle to a network. Cloning is cheap.
pub struct Network<T> {
    inner: Rc<Inner<T>>,
}

impl<T> Clone for Network<T> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<T> {
    world: WorldHandle,
    state: RefCell<NetworkState<T>>,
}

struct NetworkState<T> {
    config: NetworkConfig,
    random: Random,
    links: BTreeMap<(NodeId, NodeId), Link<T>>,
    inboxes: BTreeMap<Endpoint, Rc<InboxState<T>>>,
    /// The delivery time of the last packet of each FIFO link.
    last_arrival: BTreeMap<(Endpoint, Endpoint), WorldTime>,
    in_flight: usize,
    counts: Counts,
}

/// The state of a link, and its settings if they differ from the default.
struct Link<T> {
    config: Option<LinkConfig>,
    state: LinkState,
    held: VecDeque<Packet<T>>,
}

impl<T> Default for Link<T> {
    fn default() -> Self {
        Self { config: None, state: LinkState::Open, held: VecDeque::new() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet<T> {
    /// The sender.
    pub from: Endpoint,
    /// The receiver.
    pub to: Endpoint,
    pub payload: T,
}

/// Whether a packet is the original or a duplicate, which is not lost or duplicated again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PacketCopy {
    Original,
    Duplicate,
}

impl<T: Clone + 'static> Network<T> {
    /// Creates a network without inboxes.
    #[must_use]
    pub fn new(world: &WorldHandle, config: NetworkConfig) -> Self {
        let state = NetworkState {
            config,
            random: world.random(0x6e65_7477_6f72_6b00),
            links: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            in_flight: 0,
            counts: Counts::default(),
        };
        Self { inner: Rc::new(Inner { world: world.clone(), state: RefCell::new(state) }) }
    }

    /// Creates the inbox of an endpoint. It replaces that of an earlier process.
    pub fn attach(&self, endpoint: Endpoint) -> Inbox<T> {
        let inbox = Rc::new(InboxState { queue: RefCell::new(VecDeque::new()), signal: Signal::default() });
        self.inner.state.borrow_mut().inboxes.insert(endpoint, Rc::clone(&inbox));
        Inbox { state: inbox }
    }

    /// Removes all inboxes of a node when its process ends. Packets to it are then dropped.
    pub fn detach(&self, node: NodeId) {
        self.inner.state.borrow_mut().inboxes.retain(|endpoint, _| endpoint.node != node);
    }

    /// Sends a packet. The sender does not learn whether it is delivered.
    pub fn send(&self, from: Endpoint, to: Endpoint, payload: T) {
        if self.inner.world.process_of(from.node).is_none() {
            return;
        }
        self.inner.state.borrow_mut().counts.sent += 1;
        self.transmit(Packet { from, to, payload }, PacketCopy::Original);
    }

    /// Draws the outcome and the delay of a packet, and schedules its delivery.
    fn transmit(&self, packet: Packet<T>, copy: PacketCopy) {
        let now = self.inner.world.time();
        let (delay, is_duplicated) = {
            let mut state = self.inner.state.borrow_mut();
            let link = state.link_config(packet.from.node, packet.to.node);
            let delay = state.draw_delay(link, copy);
            let is_duplicated = link.order == LinkOrder::Unordered
                && state.random.happens(link.duplicate)
                && copy == PacketCopy::Original;
            let lost = state.random.happens(link.loss) && copy == PacketCopy::Original;
            if lost || state.link_state(packet.from.node, packet.to.node) == LinkState::Cut {
                state.counts.lost += 1;
                return;
            }
            if state.in_flight >= state.config.in_flight_max {
                state.counts.dropped += 1;
                return;
            }
            state.in_flight += 1;
            let endpoints = (packet.from, packet.to);
            let mut arrival = now + delay;
            if link.order == LinkOrder::Fifo {
                arrival = arrival.max(state.last_arrival.get(&endpoints).copied().unwrap_or_default());
                state.last_arrival.insert(endpoints, arrival);
            }
            state.counts.duplicated += u64::from(is_duplicated);
            (Duration::from_micros(arrival.0 - now.0), is_duplicated)
        };
        let duplicate = is_duplicated.then(|| packet.clone());
        let network = self.clone();
        self.inner.world.after(delay, move || network.deliver(packet));
        if let Some(packet) = duplicate {
            self.transmit(packet, PacketCopy::Duplicate);
        }
    }

    /// Delivers a packet to its inbox, depending on the state of the link.
    fn deliver(&self, packet: Packet<T>) {
        let nodes = (packet.from.node, packet.to.node);
        let endpoints = [packet.from.node.0, packet.from.core.0, packet.to.node.0, packet.to.core.0];
        let mut state = self.inner.state.borrow_mut();
        match state.link_state(nodes.0, nodes.1) {
            LinkState::Held => return state.links.entry(nodes).or_default().held.push_back(packet),
            LinkState::Cut => {
                state.in_flight -= 1;
                state.counts.lost += 1;
                return;
            }
            LinkState::Open => state.in_flight -= 1,
        }
        let inbox_max = state.config.inbox_max;
        let inbox = state.inboxes.get(&packet.to).filter(|inbox| inbox.queue.borrow().len() < inbox_max);
        let Some(inbox) = inbox.map(Rc::clone) else {
            state.counts.dropped += 1;
            return;
        };
        state.counts.delivered += 1;
        drop(state);
        self.inner.world.record("packet", &endpoints.map(u64::from));
        inbox.queue.borrow_mut().push_back(packet);
        inbox.signal.raise();
    }

    // Methods for tests and the nemesis.

    /// Sets the link from one node to another.
    pub fn set_link(&self, from: NodeId, to: NodeId, config: LinkConfig) {
        self.inner.state.borrow_mut().links.entry((from, to)).or_default().config = Some(config);
    }

    /// Changes the settings of the network.
    pub fn configure(&self, change: impl FnOnce(&mut NetworkConfig)) {
        change(&mut self.inner.state.borrow_mut().config);
    }

    /// Sets the state of the link from one node to another. Opening it delivers the held packets at once.
    pub fn set_state(&self, from: NodeId, to: NodeId, link_state: LinkState) {
        let held = {
            let mut state = self.inner.state.borrow_mut();
            let link = state.links.entry((from, to)).or_default();
            link.state = link_state;
            match link_state {
                LinkState::Held => VecDeque::new(),
                LinkState::Open | LinkState::Cut => std::mem::take(&mut link.held),
            }
        };
        self.inner.world.record("link", &[u64::from(from.0), u64::from(to.0), link_state as u64]);
        for packet in held {
            self.deliver(packet);
        }
    }

    /// Cuts all links between two sets of nodes, in both directions.
    pub fn partition(&self, one: &[NodeId], other: &[NodeId]) {
        for (&near, &far) in one.iter().flat_map(|near| other.iter().map(move |far| (near, far))) {
            self.set_state(near, far, LinkState::Cut);
            self.set_state(far, near, LinkState::Cut);
        }
    }

    /// Opens every link. The settings of links stay.
    pub fn heal(&self) {
        let links: Vec<_> = self.inner.state.borrow().links.keys().copied().collect();
        for (from, to) in links {
            self.set_state(from, to, LinkState::Open);
        }
    }

    /// The packet counters.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.inner.state.borrow().counts
    }
}

impl<T> NetworkState<T> {
    /// The settings of the link from one node to another.
    fn link_config(&self, from: NodeId, to: NodeId) -> LinkConfig {
        let usual = if from == to { self.config.within_node } else { self.config.link };
        self.links.get(&(from, to)).and_then(|link| link.config).unwrap_or(usual)
    }

    /// The state of the link from one node to another.
    fn link_state(&self, from: NodeId, to: NodeId) -> LinkState {
        self.links.get(&(from, to)).map_or(LinkState::Open, |link| link.state)
    }

    /// Draws the delay of a packet. The same random numbers are drawn for each packet, so that one setting
    /// does not change the effect of the others.
    fn draw_delay(&mut self, link: LinkConfig, copy: PacketCopy) -> Duration {
        let usual = self.random.between(link.delay_us_min, link.delay_us_max);
        let is_late = self.random.happens(link.late);
        let late = self.random.between(link.delay_us_max, link.late_us_max.max(link.delay_us_max));
        let micros = match copy {
            PacketCopy::Duplicate => {
                self.random.between(link.delay_us_min, link.duplicate_us_max.max(link.delay_us_min))
            }
            PacketCopy::Original if is_late => late,
            PacketCopy::Original => usual,
        };
        Duration::from_micros(micros)
    }
}

/// The shared state of an inbox.
struct InboxState<T> {
    queue: RefCell<VecDeque<Packet<T>>>,
    signal: Signal,
}

/// The received packets of an endpoint. One task reads them.
pub struct Inbox<T> {
    state: Rc<InboxState<T>>,
}

impl<T> Inbox<T> {
    /// Waits for the next packet.
    pub async fn receive(&self) -> Packet<T> {
        loop {
            if let Some(packet) = self.try_receive() {
                return packet;
            }
            self.state.signal.wait().await;
        }
    }

    /// Returns the next packet, if there is one.
    #[must_use]
    pub fn try_receive(&self) -> Option<Packet<T>> {
        self.state.queue.borrow_mut().pop_front()
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;

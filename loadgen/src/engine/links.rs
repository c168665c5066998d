//! All connections of one client, grouped by node, and the routing of calls to them.
//!
//! A call goes to the leader of its shard. If the leader is unknown or disconnected, or if any node may serve
//! it, the call goes to the next node, which forwards it. The connections of a node take turns, each for a
//! few calls: the calls of one turn then share a write here and a read on the server, and a burst still uses
//! all connections. A Batch counts as one call here, and the further operations of its shard join it.
//!
//! A node that leaves the routing table gets no new calls, and is not redialled. Its connections keep their
//! indexes, so that the calls in flight can end.

use std::time::Duration;

use distribkv_client::Security;

use crate::args::RouteTo;
use crate::engine::call::{Route, Sending};
use crate::engine::completions::Completions;
use crate::engine::connection::{BadAddress, Link, LinkChange, LinkLog, StreamMode};
use crate::engine::ready::Wakers;
use crate::engine::transport::{ConnectionCount, Transport};
use crate::protocol::login::Login;
use crate::protocol::routing::Routing;

/// Calls per turn that a connection takes before the next one is used.
const CALLS_IN_A_ROW_MAX: usize = 16;

/// The connections of a client.
pub struct Links {
    links: Vec<Link>,
    nodes: Vec<NodeLinks>,
    routing: Routing,
    /// For each node of the routing table its index in `nodes`, or `None` if its address is invalid.
    routed: Vec<Option<usize>>,
    /// The connections of the nodes in the routing table.
    current: Vec<usize>,
    /// The node that received the last call without a leader.
    next_node: usize,
    /// Connections with something to write; may contain duplicates.
    dirty: Vec<u32>,
    /// By shard, the Batch that collects operations until the next flush.
    collecting: Vec<Option<Route>>,
    options: LinkOptions,
}

/// Options for new connections.
#[derive(Clone)]
pub struct LinkOptions {
    /// TLS and the keyspace.
    pub security: Security,
    /// The source of the token.
    pub login: Login,
    /// Connections to each node.
    pub per_node: usize,
    /// How operations are mapped to streams.
    pub stream_mode: StreamMode,
    /// Which node receives a call.
    pub route: RouteTo,
    /// Timeout of a call, sent to the server.
    pub timeout: Duration,
    /// The source of their wakers.
    pub wakers: Wakers,
    /// Receives their errors.
    pub log: LinkLog,
}

struct NodeLinks {
    address: String,
    first: usize,
    /// The connection that takes the next call, counted from `first`.
    turn: usize,
    /// Calls that it has taken in this turn.
    taken: usize,
}

impl NodeLinks {
    /// Switches to the next connection of the node.
    fn next_connection(&mut self, connections: usize) {
        self.turn = (self.turn + 1) % connections;
        self.taken = 0;
    }
}

impl Links {
    /// Connections to all nodes of a routing table, which are not dialled yet.
    pub fn new(routing: Routing, options: LinkOptions) -> Self {
        let mut links = Self {
            links: Vec::new(),
            nodes: Vec::new(),
            routing: Routing::any_of(&[]),
            routed: Vec::new(),
            current: Vec::new(),
            // Clients that take turns must not all choose the same node.
            next_node: options.wakers.client,
            dirty: Vec::new(),
            collecting: Vec::new(),
            options,
        };
        links.set_routing(routing);
        links
    }

    /// The index of the node with this address, which is added if it is new. Returns `None` if the address is
    /// invalid.
    fn node_index(&mut self, address: &str) -> Option<usize> {
        if let Some(index) = self.nodes.iter().position(|node| node.address == address) {
            return Some(index);
        }
        let first = self.links.len();
        for index in first..first + self.options.per_node {
            let waker = self.options.wakers.waker(index as u32);
            let (stream_mode, timeout) = (self.options.stream_mode, self.options.timeout);
            match Link::new(
                address,
                self.options.security.clone(),
                &self.options.login,
                index as u32,
                stream_mode,
                timeout,
                waker,
            ) {
                Ok(link) => self.links.push(link.with_log(self.options.log.clone())),
                Err(BadAddress) => {
                    self.options.log.write(&format!("ignoring a node with the invalid address '{address}'"));
                    return None;
                }
            }
        }
        self.nodes.push(NodeLinks { address: address.to_owned(), first, turn: 0, taken: 0 });
        Some(self.nodes.len() - 1)
    }

    /// Chooses a connection, and passes the operation to it.
    fn start(&mut self, shard: usize, sending: &Sending<'_>) -> Option<Route> {
        let node = self.node_for(shard)?;
        for _ in 0..self.options.per_node {
            let entry = &mut self.nodes[node];
            if entry.taken == CALLS_IN_A_ROW_MAX {
                entry.next_connection(self.options.per_node);
            }
            let index = entry.first + entry.turn;
            if let Some(route) = self.links[index].send(sending) {
                entry.taken += 1;
                self.mark_dirty(index as u32);
                return Some(route);
            }
            entry.next_connection(self.options.per_node);
        }
        None
    }

    /// Notes that a connection has something to write.
    fn mark_dirty(&mut self, index: u32) {
        if self.dirty.last() != Some(&index) {
            self.dirty.push(index);
        }
    }

    /// The shard's leader if it is known and connected, otherwise the next connected node.
    fn node_for(&mut self, shard: usize) -> Option<usize> {
        let leader = match self.options.route {
            RouteTo::Leader => self.routing.leaders.get(shard).copied().flatten(),
            RouteTo::Any => None,
        };
        if let Some(node) = leader.and_then(|index| self.routed[index]).filter(|node| self.is_up(*node)) {
            return Some(node);
        }
        for _ in 0..self.nodes.len() {
            self.next_node = (self.next_node + 1) % self.nodes.len();
            if self.is_up(self.next_node) && self.routed.contains(&Some(self.next_node)) {
                return Some(self.next_node);
            }
        }
        None
    }

    fn is_up(&self, node: usize) -> bool {
        let first = self.nodes[node].first;
        self.links[first..first + self.options.per_node].iter().any(Link::is_up)
    }
}

impl Transport for Links {
    fn is_settled(&self) -> bool {
        self.current.iter().all(|index| self.links[*index].is_settled())
    }

    fn up(&self) -> ConnectionCount {
        let up = self.current.iter().filter(|index| self.links[**index].is_up()).count();
        ConnectionCount { up, total: self.current.len() }
    }

    fn send(&mut self, shard: usize, sending: &Sending<'_>) -> Option<Route> {
        let StreamMode::Batch(_) = self.options.stream_mode else { return self.start(shard, sending) };
        if self.collecting.len() <= shard {
            self.collecting.resize(shard + 1, None);
        }
        if let Some(route) = self.collecting[shard]
            && self.links[route.link as usize].join_batch(route.stream, sending)
        {
            return Some(route);
        }
        self.collecting[shard] = self.start(shard, sending);
        self.collecting[shard]
    }

    fn cancel(&mut self, route: Route) {
        self.links[route.link as usize].cancel(route.stream);
        self.mark_dirty(route.link);
    }

    fn poll(&mut self, index: u32, completions: &mut Completions<'_>) {
        self.dirty.push(index);
        match self.links[index as usize].poll(completions) {
            LinkChange::Same | LinkChange::CameUp => {}
            LinkChange::WentDown => completions.shared.refresh.notify_one(),
        }
    }

    fn flush(&mut self) {
        self.collecting.clear();
        self.dirty.sort_unstable();
        self.dirty.dedup();
        for index in self.dirty.drain(..) {
            self.links[index as usize].flush();
        }
        for node in self.nodes.iter_mut().filter(|node| node.taken > 0) {
            node.next_connection(self.options.per_node);
        }
    }

    fn poll_due(&mut self, completions: &mut Completions<'_>) -> bool {
        let mut has_dialled = false;
        for index in &self.current {
            let link = &mut self.links[*index];
            if link.dial_ns().is_some_and(|dial_ns| dial_ns <= completions.now_ns) {
                link.poll(completions);
                has_dialled = true;
            }
        }
        has_dialled
    }

    fn count_lost(&mut self, since_ns: u64) -> usize {
        self.current.iter().map(|index| usize::from(self.links[*index].was_lost(since_ns))).sum()
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        self.routing.shard_of(key)
    }

    fn hint(&mut self, shard: usize, leader: u32) {
        self.routing.hint(shard, leader);
    }

    fn set_routing(&mut self, routing: Routing) {
        self.routed = routing.nodes.iter().map(|node| self.node_index(&node.address)).collect();
        let firsts = self.routed.iter().flatten().map(|node| self.nodes[*node].first);
        self.current = firsts.flat_map(|first| first..first + self.options.per_node).collect();
        self.current.sort_unstable();
        self.current.dedup();
        self.routing = routing;
    }
}

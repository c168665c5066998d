//! Selects the node for a request: slots map to shards, shards to leaders, leaders to addresses.
//!
//! Every node answers every call, by forwarding it if necessary, so routing only saves a hop. A stale table
//! is harmless, and leaders named in answers are used at once.
//!
//! Nodes may advertise addresses that this client cannot reach, for example behind a port forwarding. So
//! calls only use the given endpoints and addresses that have answered. Background probes try the other
//! addresses (advertised but never tried, or failed), after a pause that doubles from 250 ms to 10 s.
//!
//! Invariants:
//! - A [`Table`] covers every slot exactly once, whatever the node sent.
//! - There is always an address to try: if none is in use, a call tries one of the others.
//!
//! An advertised address that a later table lacks is no longer used, and its place is reused. The given
//! endpoints always stay. Names are not resolved here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId, Slot};
pub use distribkv_base::slot::{SLOTS, slot_of};

/// The most addresses that are stored. Further nodes are not contacted directly.
pub const TARGETS_MAX: usize = 256;
/// The most nodes in a routing table.
pub const TABLE_NODES_MAX: usize = 4096;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// An address that the policy sends requests to. `Policy::address` returns its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target(pub u32);

/// The entry of one shard in the routing table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardPlace {
    /// The shard.
    pub shard: ShardId,
    /// The first of its slots.
    pub first_slot: u32,
    /// The last of its slots.
    pub last_slot: u32,
    /// Its leader, if the node that sent the table knows it.
    pub leader: Option<NodeId>,
}

/// A validated routing table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// In slot order.
    shards: Vec<ShardPlace>,
    nodes: Vec<(NodeId, String)>,
}

/// Why a routing table is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableFault {
    /// A slot belongs to no shard or to several.
    #[error("slot {at} is not covered exactly once")]
    Slots {
        /// The first such slot.
        at: u32,
    },
    /// There are too many nodes.
    #[error("{count} nodes, more than {TABLE_NODES_MAX}")]
    Nodes {
        /// The number of nodes.
        count: usize,
    },
}

impl Table {
    /// Validates a table from a node. The shards can be in any order.
    ///
    /// # Errors
    /// The shards do not cover every slot exactly once, or there are too many nodes.
    pub fn new(mut shards: Vec<ShardPlace>, nodes: Vec<(NodeId, String)>) -> Result<Self, TableFault> {
        if nodes.len() > TABLE_NODES_MAX {
            return Err(TableFault::Nodes { count: nodes.len() });
        }
        shards.sort_by_key(|place| place.first_slot);
        let mut covered = 0;
        for place in &shards {
            let follows = place.first_slot == covered && place.last_slot >= place.first_slot;
            if !follows || place.last_slot >= SLOTS {
                return Err(TableFault::Slots { at: covered });
            }
            covered = place.last_slot + 1;
        }
        if covered == SLOTS { Ok(Self { shards, nodes }) } else { Err(TableFault::Slots { at: covered }) }
    }

    fn shard_of(&self, slot: Slot) -> ShardId {
        let after = self.shards.partition_point(|place| place.first_slot <= u32::from(slot.0));
        assert!(after > 0, "slot {slot} is before the first of {} shards", self.shards.len());
        self.shards[after - 1].shard
    }
}

/// The state of one address.
#[derive(Clone, Debug)]
struct Place {
    address: Arc<str>,
    state: AddressState,
    /// Failed requests in a row.
    failures: u32,
    /// No request is sent there before this time, if there is another address.
    paused_until: Duration,
    /// Whether only an earlier table had it.
    has_departed: bool,
}

/// The result of the last request to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressState {
    /// It answered.
    Answers,
    /// An endpoint of the user that has not been tried yet.
    Given,
    /// It did not answer, or a node advertised it and it has not been tried yet.
    Unproven,
}

impl Place {
    /// Whether calls use the address.
    fn is_in_use(&self) -> bool {
        self.state != AddressState::Unproven
    }

    /// Whether the address was never tried and no probe is in flight.
    fn is_new(&self, now: Duration) -> bool {
        self.failures == 0 && self.is_due(now)
    }

    fn is_due(&self, now: Duration) -> bool {
        self.paused_until <= now
    }
}

/// Selects the address for each request.
#[derive(Clone, Debug)]
pub struct Routing {
    places: Vec<Place>,
    /// The number of given endpoints, which have the first places.
    given: usize,
    table: Option<Table>,
    nodes: BTreeMap<NodeId, Target>,
    leaders: BTreeMap<ShardId, NodeId>,
}

impl Routing {
    /// Starts with the given endpoints. Duplicates count once.
    ///
    /// # Panics
    /// There is no endpoint.
    #[must_use]
    pub fn new(endpoints: &[String]) -> Self {
        let mut routing = Self {
            places: Vec::new(),
            given: 0,
            table: None,
            nodes: BTreeMap::new(),
            leaders: BTreeMap::new(),
        };
        for endpoint in endpoints {
            routing.intern(endpoint, AddressState::Given);
        }
        assert!(!routing.places.is_empty(), "a client needs at least one endpoint");
        routing.given = routing.places.len();
        routing
    }

    /// Replaces the table. Known leaders are kept if the new table does not name one.
    pub fn install(&mut self, table: Table) {
        assert!(!table.shards.is_empty(), "a checked table covers every slot: {table:?}");
        self.nodes.clear();
        for place in &mut self.places[self.given..] {
            place.has_departed = !table.nodes.iter().any(|(_, address)| **address == *place.address);
        }
        for (node, address) in &table.nodes {
            if let Some(target) = self.intern(address, AddressState::Unproven) {
                self.nodes.insert(*node, target);
            }
        }
        for place in &table.shards {
            if let Some(leader) = place.leader {
                self.leaders.insert(place.shard, leader);
            }
        }
        self.table = Some(table);
    }

    /// Whether a table divides the slots differently than the current one.
    pub(crate) fn has_other_shards_than(&self, table: &Table) -> bool {
        let slots = |place: &ShardPlace| (place.shard, place.last_slot);
        self.table.as_ref().is_some_and(|own| own.shards.iter().map(slots).ne(table.shards.iter().map(slots)))
    }

    /// Whether there is a table.
    #[must_use]
    pub fn has_table(&self) -> bool {
        self.table.is_some()
    }

    /// The shard of a key, if there is a table.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        self.table.as_ref().map(|table| table.shard_of(slot_of(key)))
    }

    pub(crate) fn shard_of_slot(&self, slot: Slot) -> Option<ShardId> {
        self.table.as_ref().map(|table| table.shard_of(slot))
    }

    pub(crate) fn shard_count(&self) -> Option<u32> {
        self.table.as_ref().map(|table| table.shards.len() as u32)
    }

    /// The address of a target.
    #[must_use]
    pub fn address(&self, target: Target) -> Arc<str> {
        Arc::clone(&self.place(target).address)
    }

    /// The target of a node, if the table contains it.
    #[must_use]
    pub fn target_of(&self, node: NodeId) -> Option<Target> {
        self.nodes.get(&node).copied()
    }

    /// Stores that `node` leads `shard`. Shards that are not in the table are ignored.
    pub fn learn_leader(&mut self, shard: ShardId, node: NodeId) {
        if self.leaders.get(&shard) == Some(&node) {
            return;
        }
        if self.table.as_ref().is_some_and(|table| table.shards.iter().any(|place| place.shard == shard)) {
            self.leaders.insert(shard, node);
        }
    }

    /// Removes the node behind `target` as leader of `shard`, if it is stored as such.
    pub fn doubt_leader(&mut self, shard: ShardId, target: Target) {
        let leads = self.leaders.get(&shard).and_then(|leader| self.target_of(*leader)) == Some(target);
        if leads {
            self.leaders.remove(&shard);
        }
    }

    /// Selects an address: the shard's leader if it is in use, otherwise any other address in use. `avoid` is
    /// selected only if every other address has failed.
    pub fn pick(
        &mut self,
        shard: Option<ShardId>,
        avoid: Option<Target>,
        now: Duration,
        random: u64,
    ) -> Target {
        let leader = self.leader_target(shard);
        let place = |target: &Target| self.place(*target);
        let is_other = |target: &Target| Some(*target) != avoid;
        let is_new = |target: &Target| place(target).is_new(now);
        let picked = leader.filter(|target| is_other(target) && place(target).is_in_use()).or_else(|| {
            // The first non-empty group wins. Within a group, the choice is random.
            let answers = |target: &Target| place(target).state == AddressState::Answers;
            self.any_of(random, |target| is_other(target) && answers(target))
                .or_else(|| self.any_of(random, |target| is_other(target) && place(target).is_in_use()))
                .or_else(|| leader.filter(|target| is_other(target) && is_new(target)))
                .or_else(|| self.any_of(random, |target| is_other(target) && is_new(target)))
                .or_else(|| self.any_of(random, answers))
                .or_else(|| self.any_of(random, |target| is_other(target) && place(target).is_due(now)))
                .or_else(|| self.any_of(random, is_other))
        });
        let picked = picked.or_else(|| self.any_of(random, |_| true)).expect("there is an address");
        let place = self.place_mut(picked);
        if place.failures > 0 {
            // Only one call tries a failed address. The others use it again once it has answered.
            place.paused_until = now + PAUSE_MIN;
        }
        picked
    }

    /// The address of a shard's leader, if both are known.
    fn leader_target(&self, shard: Option<ShardId>) -> Option<Target> {
        shard.and_then(|shard| self.leaders.get(&shard)).and_then(|leader| self.target_of(*leader))
    }

    /// A random address among those that `is_in` accepts.
    fn any_of(&self, random: u64, is_in: impl Fn(&Target) -> bool) -> Option<Target> {
        let group: Vec<_> = self.targets().filter(is_in).collect();
        let at = random.checked_rem(u64::try_from(group.len()).expect("at most TARGETS_MAX"))?;
        Some(group[usize::try_from(at).expect("below a length")])
    }

    fn targets(&self) -> impl Iterator<Item = Target> {
        (0_u32..).zip(&self.places).filter(|(_, place)| !place.has_departed).map(|(at, _)| Target(at))
    }

    /// Selects an address for a background probe: one that is not in use and whose pause is over, preferably
    /// the leader of `shard`. Returns `None` if no address has answered yet, because then the calls try them.
    pub fn probe(&mut self, shard: Option<ShardId>, now: Duration) -> Option<Target> {
        if self.places.iter().all(|place| place.state != AddressState::Answers) {
            return None;
        }
        let is_due = |target: &Target| !self.place(*target).is_in_use() && self.place(*target).is_due(now);
        let leader = self.leader_target(shard).filter(is_due);
        let target = leader.or_else(|| self.targets().find(is_due))?;
        self.place_mut(target).paused_until = now + PAUSE_MAX;
        Some(target)
    }

    /// Records that `target` answered.
    pub fn reached(&mut self, target: Target) {
        let place = self.place_mut(target);
        place.state = AddressState::Answers;
        place.failures = 0;
        place.paused_until = Duration::ZERO;
    }

    /// Whether calls use an address.
    pub(crate) fn is_in_use(&self, target: Target) -> bool {
        self.place(target).is_in_use()
    }

    /// Records that `target` did not answer.
    pub fn failed(&mut self, target: Target, now: Duration) {
        let place = self.place_mut(target);
        place.state = AddressState::Unproven;
        let pause = PAUSE_MIN.saturating_mul(1 << place.failures.min(10)).min(PAUSE_MAX);
        place.failures = place.failures.saturating_add(1);
        place.paused_until = now + pause;
    }

    /// The target of an address, added if it is new. `None` if there are too many addresses.
    fn intern(&mut self, address: &str, state: AddressState) -> Option<Target> {
        let known = self.places.iter().position(|place| &*place.address == address);
        let new = || Place {
            address: address.into(),
            state,
            failures: 0,
            paused_until: Duration::ZERO,
            has_departed: false,
        };
        let at = match known {
            Some(at) => at,
            None if self.places.len() < TARGETS_MAX => {
                self.places.push(new());
                self.places.len() - 1
            }
            None => {
                let at = self.places.iter().position(|place| place.has_departed)?;
                self.places[at] = new();
                at
            }
        };
        Some(Target(u32::try_from(at).expect("at most TARGETS_MAX")))
    }

    fn place(&self, target: Target) -> &Place {
        &self.places[target.0 as usize]
    }

    fn place_mut(&mut self, target: Target) -> &mut Place {
        &mut self.places[target.0 as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(shard: u32, first_slot: u32, last_slot: u32, leader: Option<NodeId>) -> ShardPlace {
        ShardPlace { shard: ShardId(shard), first_slot, last_slot, leader }
    }

    fn halves() -> Table {
        let shards = vec![place(1, 8192, 16383, Some(NodeId(2))), place(0, 0, 8191, Some(NodeId(1)))];
        let nodes = vec![(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())];
        Table::new(shards, nodes).expect("two halves")
    }

    #[test]
    fn a_table_covers_every_slot_once() {
        let table = halves();
        assert_eq!(table.shard_of(Slot(0)), ShardId(0));
        assert_eq!(table.shard_of(Slot(8191)), ShardId(0));
        assert_eq!(table.shard_of(Slot(8192)), ShardId(1));
        assert_eq!(table.shard_of(Slot(16383)), ShardId(1));
        for (shards, at) in [
            (vec![], 0),
            (vec![place(0, 0, 16382, None)], 16383),
            (vec![place(0, 0, 8191, None), place(1, 8191, 16383, None)], 8192),
            (vec![place(0, 1, 16383, None)], 0),
            (vec![place(0, 0, 16384, None)], 0),
            (vec![place(0, 5, 4, None)], 0),
        ] {
            assert_eq!(Table::new(shards, Vec::new()), Err(TableFault::Slots { at }));
        }
        let many = vec![(NodeId(1), String::new()); TABLE_NODES_MAX + 1];
        let fault = TableFault::Nodes { count: TABLE_NODES_MAX + 1 };
        assert_eq!(Table::new(vec![place(0, 0, 16383, None)], many), Err(fault));
    }

    #[test]
    fn the_leader_is_selected_unless_it_failed() {
        let mut routing = Routing::new(&["a:1".to_owned(), "a:1".to_owned(), "b:1".to_owned()]);
        assert_eq!(routing.shard_of(b"k"), None);
        routing.install(halves());
        let (a, b) = (Target(0), Target(1));
        let now = Duration::from_secs(1);
        for random in 0..8 {
            assert_eq!(routing.pick(Some(ShardId(0)), None, now, random), a);
            assert_eq!(routing.pick(Some(ShardId(1)), None, now, random), b);
            assert_eq!(routing.pick(Some(ShardId(1)), Some(b), now, random), a);
        }
        routing.failed(b, now);
        assert_eq!(routing.pick(Some(ShardId(1)), None, now, 0), a);
        let later = now + PAUSE_MIN;
        assert_eq!(routing.pick(Some(ShardId(1)), None, later, 0), a, "calls do not try a failed address");
        routing.reached(b);
        assert_eq!(routing.pick(Some(ShardId(1)), None, later, 0), b);
        routing.doubt_leader(ShardId(1), a);
        assert_eq!(routing.pick(Some(ShardId(1)), None, later, 0), b, "another node was removed as leader");
        routing.learn_leader(ShardId(1), NodeId(1));
        assert_eq!(routing.pick(Some(ShardId(1)), None, later, 1), a);
    }

    #[test]
    fn an_advertised_address_is_used_after_it_answered_a_probe() {
        let mut routing = Routing::new(&["forward:1".to_owned()]);
        let (given, shard, start) = (Target(0), Some(ShardId(0)), Duration::from_secs(1));
        assert_eq!(routing.probe(shard, start), None, "no address has answered yet");
        routing.reached(given);
        assert_eq!(routing.probe(shard, start), None, "there is no other address");
        routing.install(halves());
        let (a, b) = (Target(1), Target(2));
        assert_eq!(routing.pick(shard, None, start, 0), given);
        assert_eq!(routing.probe(shard, start), Some(a), "the leader comes first");
        assert_eq!(routing.probe(shard, start), Some(b));
        assert_eq!(routing.probe(shard, start), None, "both are being probed");
        assert_eq!(routing.pick(shard, Some(given), start, 0), given, "a call does not wait for a probe");

        routing.failed(a, start);
        assert_eq!(routing.pick(shard, None, start, 0), given);
        assert_eq!(routing.probe(shard, start), None, "a failed address is paused");
        let later = start + PAUSE_MIN;
        assert_eq!(routing.pick(shard, None, later, 0), given);
        assert_eq!(routing.probe(shard, later), Some(a));
        routing.reached(a);
        assert_eq!(routing.pick(shard, None, later, 0), a);
    }

    #[test]
    fn an_advertised_leader_is_tried_if_the_only_endpoint_failed() {
        let mut routing = Routing::new(&["a:1".to_owned()]);
        let (a, b) = (Target(0), Target(1));
        routing.reached(a);
        routing.install(halves());
        assert_eq!(routing.pick(Some(ShardId(1)), None, Duration::ZERO, 0), a);
        assert_eq!(routing.pick(Some(ShardId(1)), Some(a), Duration::ZERO, 0), b);
        routing.failed(b, Duration::ZERO);
        let later = Duration::from_secs(60);
        assert_eq!(routing.pick(Some(ShardId(1)), Some(a), later, 0), a, "it failed before");
    }

    #[test]
    fn there_is_always_an_address() {
        let mut routing = Routing::new(&["a:1".to_owned()]);
        routing.failed(Target(0), Duration::ZERO);
        assert_eq!(routing.pick(None, Some(Target(0)), Duration::ZERO, 5), Target(0));
    }

    #[test]
    fn the_number_of_addresses_is_bounded() {
        let mut routing = Routing::new(&["a:1".to_owned()]);
        let nodes = (1..=300).map(|n| (NodeId(n), format!("n{n}:1"))).collect();
        routing.install(Table::new(vec![place(0, 0, 16383, Some(NodeId(300)))], nodes).expect("one shard"));
        assert_eq!(routing.places.len(), TARGETS_MAX);
        assert_eq!(routing.target_of(NodeId(300)), None);
        let any = routing.pick(Some(ShardId(0)), None, Duration::ZERO, 0);
        assert_eq!(&*routing.address(any), "a:1");
    }
}

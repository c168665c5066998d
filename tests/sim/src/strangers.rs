//! A stranger at a discovered address: a client has one endpoint, and strays take the other addresses.
//!
//! The client decides with the product's [`Home`]. Check: no stranger gets a request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use distribkv_base::ids::NodeId;
use distribkv_client::identity::{Home, Identity, Instance, Origin, Rejection};

use crate::cluster::{Cluster, first_address};
use crate::executor::Process;
use crate::random::Random;

/// The only node whose address the client is given.
pub const ENDPOINT: NodeId = NodeId(1);

/// The requests for discovered addresses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub to_members: u32,
    /// Each is a violation.
    pub to_strangers: u32,
    /// Those that were not sent, because the client recognized a stranger.
    pub withheld: u32,
}

/// The connections of one client.
pub struct Connections {
    own: Cluster,
    strangers: Cluster,
    home: Home,
    /// The final answer of each connection, which ends with its server's process.
    identified: BTreeMap<NodeId, (Process, Identity)>,
    random: Random,
    tally: Rc<RefCell<Tally>>,
}

impl Connections {
    #[must_use]
    pub fn new(own: &Cluster, strangers: &Cluster, random: Random, tally: Rc<RefCell<Tally>>) -> Self {
        let (home, identified) = (Home::with_planted(own.config().planted), BTreeMap::new());
        Self { own: own.clone(), strangers: strangers.clone(), home, identified, random, tally }
    }

    /// The cluster that gets a request for the address of a node; `None` if the request is not sent.
    pub(crate) fn admit(&mut self, node: NodeId) -> Option<Cluster> {
        let is_stranger = self.strangers.is_up(node) && self.strangers.address(node) == first_address(node);
        let server = if is_stranger { self.strangers.clone() } else { self.own.clone() };
        let (process, answer) = identify(&server, node)?;
        let identity = match self.identified.get(&node) {
            Some((connected, identity)) if *connected == process => Some(*identity),
            // The answer is late.
            _ if self.random.index(3) == 0 => None,
            _ => Some(answer),
        };
        if let Some(identity) = identity.filter(|it| it.instance != Instance::Pending) {
            self.identified.insert(node, (process, identity));
        }
        let origin = if node == ENDPOINT { Origin::Configured } else { Origin::Discovered };
        if self.home.check(origin, identity).is_err()
            && let Some((_, endpoint)) = identify(&self.own, ENDPOINT)
        {
            self.home.confirm(endpoint);
        }
        let (checked, mut tally) = (self.home.check(origin, identity), self.tally.borrow_mut());
        match checked {
            Ok(()) if is_stranger => tally.to_strangers += 1,
            Ok(()) => tally.to_members += u32::from(node != ENDPOINT),
            Err(rejection) => tally.withheld += u32::from(rejection == Rejection::Stranger),
        }
        checked.is_ok().then_some(server)
    }
}

/// The answer of a running node. Both clusters have the same id.
fn identify(cluster: &Cluster, node: NodeId) -> Option<(Process, Identity)> {
    let (runner, _, process) = cluster.runner_at(node, 0)?;
    let instance = match runner.instance() {
        None => Instance::Pending,
        Some(instance) if instance.is_public => Instance::Public(instance.id),
        Some(instance) => Instance::Private(instance.id),
    };
    Some((process, Identity { instance, ..Identity::of_header(1) }))
}

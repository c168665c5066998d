//! Lets the other nodes reach a member that has restarted at an address which the catalog does not have yet.
//!
//! Links carry parcels in one direction, so such a member would get no answers, and could not serve its own
//! `member update`. It therefore announces its address until the catalog has it.
//!
//! Invariants:
//! - An announcement is only one more address to try. The handshake of the link decides who is there.
//! - It counts only if it comes from the recorded start of a member, and each member has at most one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::are_same;
use distribkv_client::tls::NodeTls;
use distribkv_cluster::admission::{Hello, Invitation};
use distribkv_cluster::members::{Member, is_unspecified};
use distribkv_env::Env;
use distribkv_env::ring::RingEnv;
use futures_lite::future::or;

use crate::host::connector::Connector;
use crate::host::handshake::Opening;
use crate::host::node::NodeCore;

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// The announced addresses, for all cores. Cloning is cheap: it is a handle.
#[derive(Clone, Default)]
pub(super) struct Moves(Arc<Mutex<BTreeMap<NodeId, String>>>);

impl Moves {
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        self.lock().get(&node).cloned()
    }

    /// Records an announcement. `known` is the cluster as the node `own` describes it.
    pub(super) fn record(&self, hello: &Hello, address: String, own: NodeId, known: &Invitation) {
        let mut starts = known.starts(own).into_iter().map(|(node, it)| (node, it.of, it.start));
        if starts.any(|start| start == (hello.node, hello.peer_directory(), hello.incarnation)) {
            let mut all = self.lock();
            all.retain(|node, _| known.catalog.node(*node).is_some());
            all.insert(hello.node, address);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Announces the address of this node for as long as the catalog lacks it.
pub(super) async fn announce(env: RingEnv, node: NodeCore<RingEnv>, tls: NodeTls, address: String) {
    let mut connectors = BTreeMap::new();
    loop {
        let (catalog, own) = (node.runner.members(), node.identity.node);
        let is_listed = |own: &Member| own.addresses().any(|listed| are_same(&listed, &address));
        if is_unspecified(&address) || catalog.member(own).is_none_or(is_listed) {
            return;
        }
        let others: Vec<_> = catalog.listed().filter(|it| it.id != own).flat_map(Member::addresses).collect();
        connectors.retain(|other, _| others.contains(other));
        for other in others {
            let connector =
                connectors.entry(other.clone()).or_insert_with(|| Connector::new(TIMEOUT, tls.clone()));
            // The link to that node reports its failures, and the next round tries again.
            let send = async {
                if let Ok(mut stream) = connector.connect(&other).await {
                    _ = Opening::Move(node.hello(), address.clone()).send(&mut stream).await;
                }
            };
            or(send, env.sleep(TIMEOUT)).await;
        }
        env.sleep(INTERVAL).await;
    }
}

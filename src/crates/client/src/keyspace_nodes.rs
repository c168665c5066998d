//! The nodes that the calls of the etcd API go to. All handles of a Clerk share them.
//!
//! Only the endpoints are used until a stream needs the other members, the members change, or no endpoint can
//! be reached.

use std::sync::Arc;

use distribkv_base::input::address;
use tokio::time::Instant;

use crate::routing::TARGETS_MAX;

pub(crate) struct KeyspaceNodes {
    /// The first one gets the requests.
    pub(crate) addresses: Vec<Arc<str>>,
    /// Whether the addresses of the members are used, in addition to the endpoints.
    pub(crate) has_members: bool,
    /// The ids in the first list of members.
    pub(crate) first_ids: Option<Vec<u64>>,
    /// When the members were last asked for. `None`: never, or a node has failed since.
    pub(crate) listed_at: Option<Instant>,
    endpoints: Vec<Arc<str>>,
    /// The addresses in the latest list of members.
    listed: Vec<Arc<str>>,
}

impl KeyspaceNodes {
    pub(crate) fn new(endpoints: &[String]) -> Self {
        let endpoints: Vec<Arc<str>> = endpoints.iter().map(|address| address.as_str().into()).collect();
        let addresses = endpoints.clone();
        Self {
            addresses,
            has_members: false,
            first_ids: None,
            listed_at: None,
            endpoints,
            listed: Vec::new(),
        }
    }

    /// Notes the client URLs of the members.
    pub(crate) fn set_members<'a>(&mut self, urls: impl Iterator<Item = &'a String>) {
        let addresses = urls.filter_map(|url| address::parse_list(url.rsplit("://").next()?).ok()).flatten();
        self.listed = addresses.map(Arc::from).take(TARGETS_MAX).collect();
        if self.has_members {
            self.use_listed_members();
        }
    }

    /// Adds the new members, and drops those that have left.
    pub(crate) fn use_listed_members(&mut self) {
        self.has_members |= !self.listed.is_empty();
        let wanted = || self.endpoints.iter().chain(&self.listed);
        self.addresses.retain(|address| wanted().any(|it| it == address));
        for address in wanted() {
            if self.addresses.len() < TARGETS_MAX && !self.addresses.contains(address) {
                self.addresses.push(Arc::clone(address));
            }
        }
    }
}

//! What a node of an activated cluster sends after its hello, and the answer before admission.
//!
//! The greeting names the receiver. A mistyped address may lead to another member, which would otherwise
//! replace the sender's working link by this one. It also carries the sender's catalog, so links never wait
//! for the system group.
//!
//! Pure.

use std::sync::Arc;

use distribkv_base::ids::NodeId;

use super::hello::{Hello, Rejection};
use crate::members::Catalog;

/// The receiver that a node wants to reach, and the catalog of that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    pub to: NodeId,
    pub catalog: Arc<Catalog>,
}

impl Greeting {
    /// `None` before the activation.
    #[must_use]
    pub fn new(to: NodeId, catalog: Arc<Catalog>) -> Option<Self> {
        catalog.is_activated().then_some(Self { to, catalog })
    }

    /// The reason for the node `own` with this catalog to refuse a hello without asking admission.
    pub fn check(
        greeting: Option<&Self>,
        hello: &Hello,
        own: NodeId,
        members: &Catalog,
    ) -> Option<Rejection> {
        let outdated = Rejection::Members { ours: members.revision };
        // Admission has the better reason for this.
        if hello.cluster != members.cluster() {
            return None;
        }
        let Some(Self { to, catalog }) = greeting else { return members.is_activated().then_some(outdated) };
        if members.is_activated() && members.instance != catalog.instance {
            Some(Rejection::Instance { ours: members.instance, theirs: catalog.instance })
        } else if *to != own {
            Some(Rejection::Node { ours: own, theirs: hello.node })
        } else {
            (!members.is_activated()).then_some(outdated)
        }
    }
}

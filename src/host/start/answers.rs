//! The steps of a plan, and the answers to its questions.

use std::collections::BTreeMap;

use distribkv_base::input::address::are_same;
use distribkv_cluster::admission::Invitation;
use distribkv_cluster::members::Catalog;

use super::stored::Refusal;
use crate::host::exit::Exit;
use crate::host::join::Unanswered;

/// What a start does next.
#[derive(Debug)]
pub enum Step {
    /// Create a store for a new cluster, and serve.
    Found,
    /// Serve from the store.
    Open,
    /// Serve in the place of a lost directory, and fetch the data from the other nodes.
    Recover,
    /// Create a store for a member of this cluster, and serve.
    Join(Box<Invitation>),
    /// Replace the content of the store, and plan again.
    Restore,
    /// Complete an interrupted replacement, and plan again.
    Resume,
    /// Remove the files of a start that was never admitted, and plan again.
    Discard,
    /// Ask the nodes at these addresses for their cluster, and plan again.
    Ask(Vec<String>),
    /// Resolve these addresses, and plan again.
    Resolve(Vec<String>),
    /// Wait for this reason, and plan again with new answers.
    Wait(String),
    Refuse(Refusal),
}

/// A step is the error if it comes before the rest of the checks.
pub(super) type Decision = Result<Step, Step>;

impl From<Exit> for Step {
    fn from(exit: Exit) -> Self {
        Self::Refuse(exit.into())
    }
}

#[derive(Default)]
pub struct Answers {
    pub invitations: BTreeMap<String, Result<Invitation, Unanswered>>,
    /// The IP addresses of each address, with its port.
    pub resolved: BTreeMap<String, Vec<String>>,
    /// How often the plan waits for a contact that may be outdated, before it believes that one.
    pub patience: u32,
    /// The reason of the last wait, and the number of waits in a row with it.
    waits: (String, u32),
}

impl Answers {
    /// Forgets the answers after a wait. Returns the number of earlier waits in a row with this reason.
    pub fn expire(&mut self, reason: &str) -> u32 {
        self.invitations.clear();
        self.resolved.clear();
        let earlier = self.waits_for(reason);
        self.waits = (reason.into(), earlier.saturating_add(1));
        earlier
    }

    pub(super) fn waits_for(&self, reason: &str) -> u32 {
        if self.waits.0 == reason { self.waits.1 } else { 0 }
    }

    /// The newest description from these nodes: of any cluster, or of that of `own`.
    pub(super) fn newest(
        &self,
        nodes: &[String],
        own: Option<&Catalog>,
    ) -> Result<Option<&Invitation>, Step> {
        let answers = all_of(&self.invitations, nodes).map_err(Step::Ask)?.into_iter().flatten();
        let answers = answers.filter(|it| own.is_none_or(|own| own.is_same_cluster(&it.catalog)));
        Ok(answers.max_by_key(|it| it.catalog.revision))
    }

    pub(super) fn failures<'a>(&'a self, addresses: &'a [String]) -> impl Iterator<Item = &'a Unanswered> {
        addresses.iter().filter_map(|address| self.invitations.get(address)?.as_ref().err())
    }

    /// The only listed address that resolves like `own`, or else `own`.
    pub(super) fn spelling(&self, own: &str, listed: impl Iterator<Item = String>) -> Result<String, Step> {
        let all: Vec<_> = [own.to_owned()].into_iter().chain(listed).collect();
        if all.len() == 1 || all[1..].iter().any(|address| are_same(address, own)) {
            return Ok(own.into());
        }
        let resolved = all_of(&self.resolved, &all).map_err(Step::Resolve)?;
        let is_same = |at: &usize| resolved[*at].iter().any(|ip| resolved[0].contains(ip));
        match (1..all.len()).filter(is_same).collect::<Vec<_>>()[..] {
            [only] => Ok(all[only].clone()),
            _ => Ok(own.into()),
        }
    }
}

/// The answers for these addresses, or else the addresses without one.
fn all_of<'a, T>(known: &'a BTreeMap<String, T>, addresses: &[String]) -> Result<Vec<&'a T>, Vec<String>> {
    let found: Option<_> = addresses.iter().map(|address| known.get(address)).collect();
    found.ok_or_else(|| addresses.iter().filter(|it| !known.contains_key(*it)).cloned().collect())
}

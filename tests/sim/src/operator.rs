//! An operator who changes the members while faults are injected, and the checks of the answers.
//!
//! It makes one request at a time, and repeats it until it gets an answer. The changes themselves overlap,
//! because an added member is promoted later. It starts new nodes late or never, destroys nodes before they
//! are replaced and as soon as their removal is answered, and starts removed nodes again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_cluster::members::{Add, Catalog, Change, ChangeError, Member, MemberState};
use distribkv_edge::members::MemberError;
use distribkv_env::signal::AnswerReceiver;
use futures_lite::FutureExt as _;

use crate::cluster::{Cluster, EdgeCore, Presence, first_address};
use crate::executor::{WorldHandle, WorldTime};
use crate::marks::Mark;
use crate::mistakes::Mistakes;
use crate::nemesis::{Loss, Nemesis};
use crate::random::Random;

/// The nodes that a run may add.
pub const SPARES: u32 = 6;
/// The most members at a time, without placement.
const MEMBERS_MAX: usize = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

type Answering = AnswerReceiver<Result<Arc<Catalog>, MemberError>>;

/// A request that has no definite answer yet.
struct Request {
    /// `None`: a list, which must have the revision of the last answer.
    change: Option<Change>,
    answering: Option<Answering>,
    /// When the next attempt begins, or the current one is given up.
    due: WorldTime,
}

/// The operator of one run.
pub struct Operator {
    world: WorldHandle,
    cluster: Cluster,
    random: Random,
    /// The newest catalog that was seen.
    catalog: Option<Arc<Catalog>>,
    request: Option<Request>,
    answered_revision: u64,
    /// The requests that are still to be made.
    left: u64,
    /// Whether it only completes what it has begun.
    is_finishing: bool,
    /// Whether the cluster has not recovered from an outage yet.
    awaits_recovery: bool,
    mistakes: Option<Mistakes>,
    has_placement: bool,
    /// The earliest time of its first request.
    begins_at: WorldTime,
}

impl Operator {
    #[must_use]
    pub fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        let mut random = world.random(0x6f70_6572_6174_6f72);
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            catalog: None,
            request: None,
            answered_revision: 0,
            left: random.between(4, 14),
            is_finishing: false,
            awaits_recovery: false,
            mistakes: None,
            has_placement: false,
            begins_at: world.time(),
            random,
        }
    }

    /// Adds mistakes to its work, which begins after `delay`.
    pub fn make_mistakes(&mut self, delay: Duration) {
        self.mistakes = Some(Mistakes::new(&self.world, &self.cluster));
        self.begins_at = self.world.time() + delay;
    }

    /// Makes fewer changes, because each one moves shards, and keeps enough members for three replicas.
    pub(crate) fn expect_placement(&mut self) {
        self.has_placement = true;
        self.left = self.random.below(4);
        self.begins_at = self.world.time() + Duration::from_millis(self.random.below(3000));
    }

    /// Whether it has requests left.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.left > 0
    }

    /// Begins no further changes, except those that remove destroyed nodes.
    pub fn finish(&mut self) {
        self.is_finishing = true;
    }

    /// The revision of the newest catalog.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.catalog.as_ref().map_or(0, |catalog| catalog.revision)
    }

    /// What still differs from the catalog.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let catalog = self.catalog.as_ref()?;
        let is_done = |it: &Member| {
            matches!(it.state, MemberState::Voter | MemberState::Learner) && catalog.has_started(it)
        };
        let voters = |group| catalog.target_of(group).voters.into_iter().collect::<BTreeSet<_>>();
        let nodes = self.cluster.nodes();
        let mut reports = self.cluster.reports();
        reports.retain(|(node, _)| nodes.contains(node));
        let mut replicas = reports.iter().flat_map(|(_, core)| &core.replicas);
        let has_voters = replicas.all(|it| {
            it.configuration.voters().map(|voter| voter.node).collect::<BTreeSet<_>>() == voters(it.shard)
        });
        let change = self.request.as_ref().map(|request| &request.change);
        (change.is_some() || !catalog.listed().all(is_done) || !has_voters)
            .then(|| format!("request {change:?}, {:?}", catalog.members))
    }

    /// Takes the next step, if one is due.
    ///
    /// # Errors
    /// An answer was wrong.
    pub fn step(&mut self, nemesis: &mut Nemesis) -> Result<(), String> {
        let seen = self.catalog.take().into_iter().chain(self.cluster.catalog());
        self.catalog = seen.max_by_key(|catalog| catalog.revision);
        let Some(catalog) = self.catalog.clone() else { return Ok(()) };
        self.mistakes.iter_mut().for_each(Mistakes::remove_copy);
        self.mark(&catalog);
        self.follow(&catalog)?;
        self.awaits_recovery = nemesis.has_outage() || (self.awaits_recovery && !nemesis.is_intact());
        match self.request.take() {
            Some(request) => self.request = self.pursue(request)?,
            // About every 200 ms.
            None if !self.awaits_recovery && self.random.index(40) == 0 => {
                let change = self.repair(&catalog).or_else(|| self.choose(&catalog, nemesis));
                self.request = change.map(|change| self.request_of(Some(change)));
            }
            None => {}
        }
        if let Some(mistakes) = &mut self.mistakes
            && !self.is_finishing
        {
            mistakes.start_on_copy(&catalog);
            if self.request.is_none() && !self.awaits_recovery {
                mistakes.move_member(&catalog);
            }
        }
        nemesis.allowed = self.loss_allowed(&catalog);
        Ok(())
    }

    fn mark(&self, catalog: &Catalog) {
        let (marks, founders) = (self.cluster.marks(), self.cluster.config().nodes);
        for member in catalog.listed() {
            let replaced = member.replaces.map(|old| self.cluster.presence(NodeId(old)));
            marks.set_if(Mark::DeadMemberReplaced, replaced == Some(Presence::Dead));
            marks.set_if(Mark::JoinerPromoted, member.id.0 > founders && member.state == MemberState::Voter);
        }
    }

    /// Starts the machines of new members, and retires those of removed ones.
    fn follow(&mut self, catalog: &Catalog) -> Result<(), String> {
        for node in self.cluster.machines() {
            let (presence, is_rare) = (self.cluster.presence(node), self.random.index(100) == 0);
            match presence {
                Presence::Spare if catalog.member(node).is_some() && is_rare => {
                    self.cluster.set_presence(node, Presence::Member);
                    self.cluster.boot(node);
                }
                Presence::Member | Presence::Dead if catalog.has_removed(node) => {
                    if !self.cluster.was_demoted_everywhere(node, catalog) {
                        return Err(format!("node {node} is removed, but a group still needs its vote"));
                    }
                    self.cluster.marks().set(Mark::MemberRemoved);
                    let is_kept = presence == Presence::Member && self.random.index(2) == 0;
                    self.cluster.set_presence(node, if is_kept { Presence::Removed } else { Presence::Gone });
                }
                Presence::Removed if is_rare && self.is_finishing => {
                    self.cluster.set_presence(node, Presence::Gone)
                }
                Presence::Removed if is_rare && !self.cluster.is_running(node) => {
                    self.cluster.marks().set(Mark::RemovedNodeRestarted);
                    self.cluster.boot(node);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn request_of(&self, change: Option<Change>) -> Request {
        Request { change, answering: None, due: self.world.time() }
    }

    /// Sends a request, or handles its answer. Returns the request that remains.
    fn pursue(&mut self, mut request: Request) -> Result<Option<Request>, String> {
        let (now, context) = (self.world.time(), &mut Context::from_waker(Waker::noop()));
        match request.answering.as_mut().map(|answering| answering.poll(context)) {
            Some(Poll::Ready(Some(Ok(catalog)))) if catalog.revision < self.answered_revision => {
                return Err(format!(
                    "revision {} was listed after {}",
                    catalog.revision, self.answered_revision
                ));
            }
            Some(Poll::Ready(Some(Ok(catalog)))) => {
                self.answered_revision = catalog.revision;
                self.catalog =
                    self.catalog.take().filter(|it| it.revision > catalog.revision).or(Some(catalog));
                return Ok(request.change.map(|_| self.request_of(None)));
            }
            Some(Poll::Ready(Some(Err(MemberError::Refused(ChangeError::InvalidUrls(text)))))) => {
                return Err(text);
            }
            Some(Poll::Ready(Some(Err(MemberError::Refused(_))))) => return Ok(None),
            Some(Poll::Ready(_)) => {
                (request.answering, request.due) = (None, now + Duration::from_millis(20))
            }
            _ if now >= request.due => {
                let nodes = self.cluster.nodes();
                let at = EdgeCore { node: nodes[self.random.index(nodes.len())], core: self.random.index(2) };
                request.answering =
                    Some(self.cluster.change_members(at, request.change.clone(), REQUEST_TIMEOUT));
                request.due = now + 2 * REQUEST_TIMEOUT;
            }
            _ => {}
        }
        Ok(Some(request))
    }

    /// Removes or replaces a member whose machine is destroyed.
    fn repair(&mut self, catalog: &Catalog) -> Option<Change> {
        let is_replaced = |old: &Member| catalog.listed().any(|new| new.replaces == Some(old.id.0));
        let is_left = |it: &&Member| it.state != MemberState::Leaving && !is_replaced(it);
        let dead =
            catalog.listed().filter(is_left).find(|it| self.cluster.presence(it.id) == Presence::Dead)?;
        let replacement = self.add(catalog, false, Some(dead.id)).filter(|_| self.random.index(3) > 0);
        if self.has_placement && catalog.full_members().count() <= 3 && dead.state.may_vote() {
            return self.add(catalog, false, Some(dead.id));
        }
        Some(replacement.unwrap_or(Change::Remove(dead.id)))
    }

    fn choose(&mut self, catalog: &Catalog, nemesis: &Nemesis) -> Option<Change> {
        if self.is_finishing || self.left == 0 || self.world.time() < self.begins_at {
            return None;
        }
        if let Some(update) = self.mistakes.as_mut().and_then(|mistakes| mistakes.update(catalog)) {
            return Some(update);
        }
        let members: Vec<&Member> = catalog.listed().collect();
        let member = members[self.random.index(members.len())];
        let others = members.iter().filter(|it| it.state == MemberState::Voter && it.id != member.id).count();
        let may_leave =
            !member.state.may_vote() || others >= 3 || (!self.has_placement && nemesis.is_intact());
        let is_learner = self.random.index(3) == 0;
        let change = match self.random.index(8) {
            0 | 1 => self.add(catalog, is_learner, None),
            2 if may_leave => self.add(catalog, false, Some(member.id)),
            3 if !catalog.is_changing() && nemesis.may_lose_data(member.id) => {
                self.cluster.set_presence(member.id, Presence::Dead);
                self.repair(catalog)
            }
            4 | 5 if may_leave => Some(Change::Remove(member.id)),
            _ => members.iter().find(|it| it.state == MemberState::Learner).map(|it| Change::Promote(it.id)),
        };
        self.left -= u64::from(change.is_some());
        change.inspect(|_| self.world.record("change members", &[member.id.0.into(), catalog.revision]))
    }

    /// The address names the next id, so that a repeated request is refused.
    fn add(&self, catalog: &Catalog, is_learner: bool, replaces: Option<NodeId>) -> Option<Change> {
        let is_unused = |id: &NodeId| catalog.member(*id).is_none() && !catalog.has_removed(*id);
        let id = self.cluster.machines().into_iter().find(is_unused)?;
        let add = Add { name: String::new(), peer_urls: vec![first_address(id)], is_learner, replaces };
        (self.has_placement || catalog.listed().count() < MEMBERS_MAX).then_some(Change::Add(add))
    }

    fn loss_allowed(&self, catalog: &Catalog) -> Loss {
        let change = self.request.as_ref().and_then(|request| request.change.as_ref());
        let asked = match change {
            Some(Change::Remove(id)) => Some(*id),
            Some(Change::Add(add)) => add.replaces,
            _ => None,
        };
        let stays = |old: &&Member| {
            let is_replaced = catalog.listed().any(|new| new.replaces == Some(old.id.0));
            let is_asked = asked == Some(old.id);
            old.state == MemberState::Voter && !is_replaced && !is_asked
        };
        let is_steady = |it: &Member| {
            matches!(it.state, MemberState::Voter | MemberState::Learner) && catalog.has_started(it)
        };
        match catalog.listed().filter(stays).count() {
            ..3 => Loss::Nothing,
            _ if change.is_none() && catalog.listed().all(is_steady) => Loss::Outage,
            _ => Loss::OneNode,
        }
    }
}

//! The requests of an operator, and the reasons to refuse them.
//!
//! The checks of a quorum only spare the operator a change that cannot finish. Safety does not depend on
//! them: a leader never changes voters without a quorum that is ready.

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::input::address::are_same;
use distribkv_log::PeerDirectory;

use super::catalog::{Catalog, Member, MemberState, address_of, is_unspecified};
use super::controller::GroupReport;
use super::placement::{Placement, PlacementRefusal};

/// The most voters, once all changes are done.
const VOTERS_MAX: usize = crate::config::CLUSTER_NODES_MAX;
/// The most voters and learners, once all changes are done. So a full cluster can replace a member.
const MEMBERS_MAX: usize = crate::config::MEMBERS_MAX;
/// The same with the leaving members, and the removed ones that keep their links.
const NODES_MAX: usize = 2 * MEMBERS_MAX;
/// The limits of a member's texts. With them, the largest catalog fits its format.
const NAME_BYTES_MAX: usize = 255;
const URL_LIST_BYTES_MAX: usize = 1024;

/// A request of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Add(Add),
    Promote(NodeId),
    Remove(NodeId),
    /// Makes a leaving member a voter again.
    CancelRemoval(NodeId),
    /// Sets the peer URLs.
    Update(NodeId, Vec<String>),
}

/// A new member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Add {
    /// Empty: the node names itself when it starts.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Whether it stays a learner until it is promoted by hand.
    pub is_learner: bool,
    /// The member that leaves when the new one has caught up, or at once if it has the same address.
    pub replaces: Option<NodeId>,
}

/// What a node knows about itself when it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// `None`: its settings have no name.
    pub name: Option<String>,
    /// Its address for peers, according to its settings.
    pub address: String,
    pub client_urls: Option<Vec<String>>,
    pub directory: PeerDirectory,
    pub port_offset: u16,
}

/// Why a change is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("the cluster has no such member")]
    NotFound,
    #[error("{0}")]
    InvalidUrls(String),
    #[error("a name has at most {NAME_BYTES_MAX} bytes, no control characters, and not only digits")]
    InvalidName,
    #[error("{address} is the address of member {by}")]
    UrlInUse { address: String, by: NodeId },
    #[error("member {by} has this name")]
    NameInUse { by: NodeId },
    #[error(
        "a cluster has at most {VOTERS_MAX} voters, and {MEMBERS_MAX} members with its learners. After \
         `kvctl placement set`, all {MEMBERS_MAX} can hold shards"
    )]
    TooMany,
    #[error("the list of members, keyspaces and shards would be too large; delete some keyspaces")]
    TooLarge,
    #[error(transparent)]
    Placement(#[from] PlacementRefusal),
    #[error("member {by} is already replacing this member")]
    BeingReplaced { by: NodeId },
    #[error("the member is not a learner: it has its vote, or gets it by itself when it has caught up")]
    NotLearner,
    #[error("the member is not leaving")]
    NotLeaving,
    #[error("the member has not started, or has not caught up in every group; it may be down or stalled")]
    NotInSync,
    #[error("the member is the last voter")]
    LastVoter,
    #[error(
        "the change would cost the quorum: of the voters that remain, {} must be up and caught up, and these \
         are not: {}",
        .quorum,
        .missing.iter().map(|node| format!("member {node}")).collect::<Vec<_>>().join(", ")
    )]
    NoQuorum { quorum: usize, missing: Vec<NodeId> },
}

impl ChangeError {
    /// Whether the refusal follows from the reports, which are incomplete just after an election.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::NotInSync | Self::NoQuorum { .. })
    }
}

impl Catalog {
    /// Whether [`Self::changed`] needs the reports of the groups.
    #[must_use]
    pub fn needs_reports(&self, change: &Change) -> bool {
        let may_vote = |id: &NodeId| self.member(*id).is_some_and(|member| member.state.is_wanted_voter());
        let holds = |id| self.placement().is_some_and(|placement| placement.lists(id));
        match change {
            Change::Add(add) => {
                self.inherited(add).or(add.replaces).is_some_and(|it| may_vote(&it) || holds(it))
            }
            Change::Remove(id) => may_vote(id),
            Change::Promote(_) | Change::CancelRemoval(_) => true,
            Change::Update(..) => false,
        }
    }

    /// The placed shards of a member that the change to this catalog has replaced at its own address. Their
    /// reports count too: a wiped holder may be ready in the shared groups long before it has its shards.
    #[must_use]
    pub fn shards_losing_a_holder(&self, change: &Change) -> Vec<ShardId> {
        let added = self.members.last().filter(|_| matches!(change, Change::Add(_)));
        let old = added.and_then(|added| self.member(NodeId(added.replaces?)));
        let Some(old) = old.filter(|old| old.state == MemberState::Leaving) else { return Vec::new() };
        let rows = self.placement().into_iter().flat_map(Placement::shards);
        rows.filter(|(_, row)| row.holder(old.id).is_some()).map(|(shard, _)| shard).collect()
    }

    /// The report of a placed shard for [`Self::changed`]: a member that it does not want counts as ready.
    #[must_use]
    pub fn about_all_members(&self, shard: ShardId, mut report: GroupReport) -> GroupReport {
        let row = self.row(shard);
        report.ready.extend(self.listed().map(|member| member.id).filter(|id| !row.wants(*id)));
        report
    }

    /// The catalog after a change. A promotion or removal that is in progress changes nothing.
    pub fn changed(&self, change: &Change, reports: &[GroupReport]) -> Result<Self, ChangeError> {
        match change {
            Change::Add(add) => self.add(add, reports),
            Change::Promote(id) => self.promote(*id, reports),
            Change::Remove(id) => {
                let next = self.remove(*id, reports)?;
                next.check_drain(self, *id)?;
                Ok(next)
            }
            Change::CancelRemoval(id) => self.cancel_removal(*id, reports),
            Change::Update(id, urls) => self.update(*id, urls),
        }
    }

    /// The catalog with what a started node knows about itself. `None` if it has that already, or has no
    /// place for this directory.
    #[must_use]
    pub fn started(&self, id: NodeId, start: &Start) -> Option<Self> {
        let own = self.member(id).filter(|own| own.other_directory(start.directory).is_none())?;
        let name = start.name.clone().filter(|name| self.check_name(name, Some(id)).is_ok());
        let unnamed = || if own.name.is_empty() { format!("node-{id}") } else { own.name.clone() };
        let wanted = Member {
            name: name.unwrap_or_else(unnamed),
            previous_urls: if own.is_at(&start.address) { Vec::new() } else { own.previous_urls.clone() },
            client_urls: start.client_urls.clone().map(|urls| within_limit(&urls).to_vec()),
            binding: Some(start.directory.into()),
            // Only the format with keyspaces has this field.
            port_offset: if self.keyspaces().are_enabled() { start.port_offset } else { 0 },
            ..own.clone()
        };
        (wanted != *own).then(|| {
            self.edited(|next| {
                if own.binding.is_none() && self.is_founder(id) {
                    next.founder_directories.push(start.directory.directory.0);
                }
                next.edit(id, |own| *own = wanted);
            })
        })
    }

    /// If a member is replaced before it has replaced another one, returns that one.
    fn inherited(&self, add: &Add) -> Option<NodeId> {
        let pending = self.member(add.replaces?).filter(|old| !old.state.may_vote())?;
        self.member(NodeId(pending.replaces?)).map(|member| member.id)
    }

    fn add(&self, add: &Add, reports: &[GroupReport]) -> Result<Self, ChangeError> {
        if let (Some(pending), replaces @ Some(_)) = (add.replaces, self.inherited(add)) {
            let mut base = self.remove(pending, reports)?;
            (base.revision, base.target_revision) = (self.revision, self.target_revision);
            return base.add(&Add { replaces, ..add.clone() }, reports);
        }
        let old = add.replaces.map(|id| self.member(id).ok_or(ChangeError::NotFound)).transpose()?;
        let replaces = add.replaces.map(|id| id.0);
        if let Some(other) = self.listed().find(|it| replaces.is_some() && it.replaces == replaces) {
            return Err(ChangeError::BeingReplaced { by: other.id });
        }
        // Commands accept an id in place of a name. A node with etcd's settings may still name itself so.
        if !add.name.is_empty() && add.name.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(ChangeError::InvalidName);
        }
        self.check_name(&add.name, add.replaces)?;
        let addresses = self.check_urls(&add.peer_urls, add.replaces)?;
        // An updated member runs at its previous address until it restarts.
        let used_by =
            |member: &Member| addresses.iter().find(|it| member.addresses().any(|own| are_same(&own, it)));
        let mut others = self.listed().filter(|other| Some(other.id) != add.replaces);
        if let Some((address, by)) = others.find_map(|other| Some((used_by(other)?.clone(), other.id))) {
            return Err(ChangeError::UrlInUse { address, by });
        }
        let is_learner = add.is_learner || old.is_some_and(|old| old.state == MemberState::Learner);
        // Two nodes cannot share an address, and a learner needs no successor before it goes.
        let leaves_now = |old: &&Member| !old.state.may_vote() || used_by(old).is_some();
        let mut base = match old.filter(leaves_now) {
            Some(old) => {
                self.check_rows_without(old, reports)?;
                self.remove(old.id, reports)?
            }
            None => self.clone(),
        };
        (base.revision, base.target_revision) = (self.revision, self.target_revision);
        let member = Member {
            id: NodeId(self.next_id),
            name: add.name.clone(),
            peer_urls: add.peer_urls.clone(),
            previous_urls: Vec::new(),
            client_urls: Some(Vec::new()),
            state: if is_learner { MemberState::Learner } else { MemberState::Joining },
            is_learner,
            replaces,
            binding: None,
            port_offset: 0,
        };
        let next_id = self.next_id.checked_add(1).ok_or(ChangeError::TooMany)?;
        let next = base.edited(|next| {
            next.members.push(member);
            next.next_id = next_id;
            next.make_room();
        });
        next.check_size()
    }

    /// Purges a removed member early if there are too many: one that never started, or else the oldest.
    fn make_room(&mut self) {
        let removed = self.members.iter().filter(|member| member.state == MemberState::Removed);
        let first = removed.min_by_key(|member| self.has_started(member)).map(|member| member.id);
        if self.members.len() > NODES_MAX {
            self.members.retain(|member| Some(member.id) != first);
        }
    }

    fn promote(&self, id: NodeId, reports: &[GroupReport]) -> Result<Self, ChangeError> {
        let member = self.member(id).ok_or(ChangeError::NotFound)?;
        match member.state {
            MemberState::Learner if self.is_in_sync(member, reports) => {
                self.edited(|next| next.begin_promotion(id)).check_size()
            }
            MemberState::Learner => Err(ChangeError::NotInSync),
            MemberState::Promoting if member.is_learner => Ok(self.clone()),
            _ => Err(ChangeError::NotLearner),
        }
    }

    fn remove(&self, id: NodeId, reports: &[GroupReport]) -> Result<Self, ChangeError> {
        let member = self.member(id).ok_or(ChangeError::NotFound)?;
        let state = match member.state {
            MemberState::Leaving | MemberState::Removed => return Ok(self.clone()),
            // It never was a voter of a target.
            MemberState::Learner | MemberState::Joining => MemberState::Removed,
            MemberState::Promoting | MemberState::Voter => MemberState::Leaving,
        };
        // This cancels a replacement, if the old member is up and still has its address.
        let old = member
            .replaces
            .and_then(|old| self.member(NodeId(old)))
            .filter(|old| old.state == MemberState::Leaving);
        let stays =
            old.filter(|old| self.is_in_sync(old, reports) && !member.addresses().any(|it| old.is_at(&it)));
        let stays = if state == MemberState::Leaving { stays } else { None };
        let next = self.edited(|next| {
            next.edit(id, |member| (member.state, member.replaces) = (state, None));
            if let Some(old) = stays {
                next.edit(old.id, |old| old.state = MemberState::Promoting);
            }
        });
        if state == MemberState::Leaving {
            next.check_quorum(reports)?;
        }
        Ok(next)
    }

    fn cancel_removal(&self, id: NodeId, reports: &[GroupReport]) -> Result<Self, ChangeError> {
        let member = self.member(id).ok_or(ChangeError::NotFound)?;
        if member.state != MemberState::Leaving {
            return Err(ChangeError::NotLeaving);
        }
        if let Some(successor) = self.listed().find(|it| it.replaces == Some(id.0)) {
            return Err(ChangeError::BeingReplaced { by: successor.id });
        }
        self.check_name(&member.name, Some(id))?;
        self.check_urls(&member.peer_urls, Some(id))?;
        if !self.is_in_sync(member, reports) {
            return Err(ChangeError::NotInSync);
        }
        self.edited(|next| next.edit(id, |member| member.state = MemberState::Promoting)).check_size()
    }

    fn update(&self, id: NodeId, urls: &[String]) -> Result<Self, ChangeError> {
        let member = self.member(id).ok_or(ChangeError::NotFound)?;
        let addresses = self.check_urls(urls, Some(id))?;
        if member.peer_urls == urls {
            return Ok(self.clone());
        }
        let known = if member.previous_urls.is_empty() { &member.peer_urls } else { &member.previous_urls };
        let is_dropped = |url: &&String| address_of(url).is_some_and(|it| !addresses.contains(&it));
        let previous = known.iter().filter(|url| self.has_started(member) && is_dropped(url));
        let changed =
            Member { peer_urls: urls.to_vec(), previous_urls: previous.cloned().collect(), ..member.clone() };
        Ok(self.edited(|next| next.edit(id, |member| *member = changed)))
    }

    fn check_quorum(&self, reports: &[GroupReport]) -> Result<(), ChangeError> {
        // A holder keeps its vote until another one has taken its place.
        let remaining: Vec<_> =
            if self.has_replica_count() { self.voters().collect() } else { self.full_members().collect() };
        check_ready(&remaining, |_| true, reports)
    }

    /// A member whose address passes to its successor stops before its replicas can move. So each of its rows
    /// needs a quorum of other holders that stay, and have their copy.
    fn check_rows_without(&self, old: &Member, reports: &[GroupReport]) -> Result<(), ChangeError> {
        let Some(placement) = self.placement().filter(|_| old.state.may_vote()) else { return Ok(()) };
        let rows = placement.shards().map(|(_, row)| row).chain([placement.shared()]);
        rows.filter(|row| row.holder(old.id).is_some()).try_for_each(|row| {
            let others: Vec<_> = row.wanted.iter().map(|it| it.node).filter(|it| *it != old.id).collect();
            let counts = |id| self.full_members().any(|it| it == id) && row.arriving().all(|it| it != id);
            check_ready(&others, counts, reports)
        })
    }

    fn has_replica_count(&self) -> bool {
        self.placement().is_some_and(|placement| placement.replicas.count().is_some())
    }

    /// The number of full members, once all changes are done.
    pub(super) fn future_voters(&self) -> usize {
        self.staying().filter(|it| it.state.is_wanted_voter() || it.state == MemberState::Joining).count()
    }

    /// The members once all changes are done.
    fn staying(&self) -> impl Iterator<Item = &Member> {
        let is_replaced = |it: &Member| self.listed().any(|new| new.replaces == Some(it.id.0));
        self.listed().filter(move |it| it.state != MemberState::Leaving && !is_replaced(it))
    }

    fn check_size(self) -> Result<Self, ChangeError> {
        let fits = (self.has_replica_count() || self.future_voters() <= VOTERS_MAX)
            && self.staying().count() <= MEMBERS_MAX;
        let is_stored = Self::decode(&self.encode()).is_some() && self.members.len() <= NODES_MAX;
        if fits && is_stored { Ok(self) } else { Err(ChangeError::TooMany) }
    }

    /// `except` may have the name already.
    fn check_name(&self, name: &str, except: Option<NodeId>) -> Result<(), ChangeError> {
        if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(ChangeError::InvalidName);
        }
        let others = self.listed().filter(|it| Some(it.id) != except && it.state != MemberState::Leaving);
        let same = others.into_iter().find(|other| !name.is_empty() && other.name == name);
        same.map_or(Ok(()), |other| Err(ChangeError::NameInUse { by: other.id }))
    }

    /// Returns the addresses. `except` may have them already.
    fn check_urls(&self, urls: &[String], except: Option<NodeId>) -> Result<Vec<String>, ChangeError> {
        if urls.is_empty() || within_limit(urls).len() < urls.len() {
            let text =
                format!("a member needs a peer URL, and all of them have at most {URL_LIST_BYTES_MAX} bytes");
            return Err(ChangeError::InvalidUrls(text));
        }
        let check = |url: &String| {
            let invalid = || format!("{url:?} is no peer URL such as https://HOST:PORT or HOST:PORT");
            let address = address_of(url).filter(|address| !is_unspecified(address));
            let address = address.ok_or_else(invalid).map_err(ChangeError::InvalidUrls)?;
            match self.listed().find(|other| Some(other.id) != except && other.is_at(&address)) {
                Some(other) => Err(ChangeError::UrlInUse { address, by: other.id }),
                None => Ok(address),
            }
        };
        urls.iter().map(check).collect()
    }
}

/// Refuses a change unless, in each report, a quorum of these voters is ready and counts.
fn check_ready(
    voters: &[NodeId],
    counts: impl Fn(NodeId) -> bool,
    reports: &[GroupReport],
) -> Result<(), ChangeError> {
    if voters.is_empty() {
        return Err(ChangeError::LastVoter);
    }
    let quorum = voters.len() / 2 + 1;
    let missing_in = |it: &GroupReport| {
        voters.iter().copied().filter(|id| !it.ready.contains(id) || !counts(*id)).collect()
    };
    let worst = reports.iter().map(missing_in).find(|missing: &Vec<_>| voters.len() - missing.len() < quorum);
    worst.map_or(Ok(()), |missing| Err(ChangeError::NoQuorum { quorum, missing }))
}

/// The first URLs, as many as the limit allows.
fn within_limit(urls: &[String]) -> &[String] {
    let mut bytes = 0;
    let fits = |url: &&String| {
        bytes += url.escape_default().count() + 3;
        bytes <= URL_LIST_BYTES_MAX
    };
    &urls[..urls.iter().take_while(fits).count()]
}

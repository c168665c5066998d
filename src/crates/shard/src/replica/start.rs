//! The start of a replica: combines its recovered log and its table.

use std::fmt;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_log as log;
use distribkv_raft::{self as raft, Raft};
use distribkv_state::engine::table::TableError;
use distribkv_state::machine::GroupState;

use crate::route::groups::Group;
use crate::runner_config::Config;
use crate::storage::files::{GroupFiles, OpenSnapshot, OpenTable, TableReadError};

/// Stands for the predecessor of a replica that a move brings. It is no founder's id, so Raft draws a new one
/// at once, and the replica never takes itself for one of the first voters.
const UNKNOWN_REPLICA: raft::ReplicaId = raft::ReplicaId(u64::MAX);

/// The input for starting a replica.
pub struct ReplicaStart<E: Env> {
    pub shard: ShardId,
    /// The recovered log.
    pub recovered: raft::Recovered,
    pub table: StartTable<E>,
}

/// The table of a starting replica.
pub enum StartTable<E: Env> {
    /// The manifest contains no table.
    None,
    /// An open, verified table.
    Open {
        /// The newest table.
        table: Box<OpenTable<E>>,
        /// The full table below it, if it holds only recent changes.
        base: Option<Box<OpenTable<E>>>,
    },
    /// Any number of open, verified runs and value files.
    Snapshot(OpenSnapshot<E>),
    /// The table in the manifest cannot be read. The state is fetched from a peer.
    Lost {
        /// The entry of the manifest.
        named: log::TableRef,
        source: TableReadError,
    },
}

/// The log and the table of a shard contradict each other: corruption that no checksum detects.
#[derive(Clone, Copy, Debug)]
pub struct Unreadable {
    pub shard: ShardId,
    /// The contradiction.
    pub source: StartError,
}

/// Why a replica cannot start.
#[derive(Clone, Copy, Debug)]
pub enum StartError {
    /// The log contradicts itself.
    Log(raft::RecoverError),
    /// The table contradicts itself.
    Table(TableError),
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard;
        match &self.source {
            StartError::Log(source) => write!(f, "the log of shard {shard}: {source}"),
            StartError::Table(source) => write!(f, "the table of shard {shard}: {source}"),
        }
    }
}

/// The recovered parts of a replica.
pub(crate) struct Recovered<E: Env> {
    pub(crate) raft: Raft,
    pub(crate) state: GroupState,
    pub(crate) files: GroupFiles<E>,
    /// The reason if the table cannot be read.
    pub(crate) lost: Option<TableReadError>,
    /// Whether the lane has the table's last entry. Its earlier ones are then committed too.
    pub(crate) has_earlier_entries: bool,
}

impl<E: Env> ReplicaStart<E> {
    /// Combines the log and the table.
    ///
    /// # Errors
    /// They contradict each other.
    pub(crate) fn recover(
        self,
        config: &Config,
        group: &Group,
        random: u64,
    ) -> Result<Recovered<E>, Unreadable> {
        let shard = self.shard;
        recover(config, self, group, random).map_err(|source| Unreadable { shard, source })
    }
}

fn recover<E: Env>(
    config: &Config,
    start: ReplicaStart<E>,
    group: &Group,
    random: u64,
) -> Result<Recovered<E>, StartError> {
    let ReplicaStart { shard, mut recovered, table } = start;
    let has_peers = config.has_peers();
    let kind = group.kind.machine();
    let machine = config.machine(shard);
    let missing = |at: (Index, Term), source| {
        (at, GroupState::missing(kind, machine, at.0), GroupFiles::default(), Some(source))
    };
    let open = |snapshot: OpenSnapshot<E>| {
        let at = snapshot
            .runs
            .first()
            .map(|newest| newest.file.named())
            .map(|named| (named.index, named.term))
            .unwrap_or_default();
        match snapshot.into_state(kind, machine) {
            Ok((state, files)) => Ok((at, state, files, None)),
            Err(TableReadError::Damaged { source, .. }) if !has_peers => Err(StartError::Table(source)),
            Err(source) => Ok(missing(at, source)),
        }
    };
    let of_runs = OpenSnapshot::of_runs;
    let (at, state, files, lost) = match table {
        StartTable::None => open(of_runs(Vec::new()))?,
        StartTable::Open { table, base } => {
            open(of_runs([table].into_iter().chain(base).map(|run| *run).collect()))?
        }
        StartTable::Snapshot(snapshot) => open(snapshot)?,
        StartTable::Lost { named, source } => missing((named.index, named.term), source),
    };
    recovered.table = at;
    let logged = recovered.terms.iter().take_while(|(first, _)| *first <= at.0).last();
    let has_earlier_entries = recovered.last_index >= at.0 && logged.is_some_and(|(_, term)| *term == at.1);
    let members = config.members.get();
    if members.is_activated() && matches!(recovered.standing, raft::Standing::Forgetful { .. }) {
        let replica = if group.since > 0 { UNKNOWN_REPLICA } else { raft::ReplicaId::default() };
        recovered
            .membership
            .get_or_insert_with(|| raft::Membership { replica, ..raft::Membership::default() });
    }
    let mut raft =
        Raft::new(raft_config(config, group), recovered, low_word(random)).map_err(StartError::Log)?;
    raft.applied(at.0);
    if members.is_activated() {
        set_target(&mut raft, shard, &members);
    }
    Ok(Recovered { raft, state, files, lost, has_earlier_entries })
}

/// Passes the target of an activated catalog to Raft. One of two voters can recover from the other only while
/// their configuration is the first one, so a keyspace or a domain must not replace that.
pub(crate) fn set_target(raft: &mut Raft, group: ShardId, members: &Catalog) {
    if members.placement().is_some() {
        raft.keep_three_voters();
    }
    if members.is_founding_pair() {
        raft.set_founding_target(members.target_of(group));
    } else if members.is_moving(group) && members.row(group).arriving().count() > 1 {
        raft.set_paired_target(members.target_of(group));
    } else {
        raft.set_target(members.target_of(group));
    }
}

/// The standing of a replica whose log contains none, because it never had to store one. Only a founder is
/// whole. A replica in a later directory of its node may have voted and acknowledged from the lost one, so it
/// is forgetful. So is that of a node that has joined, and one that a move brings. Both draw an id.
pub fn initial_standing(
    group: &Group,
    identity: &log::Identity,
    planted: Planted,
    random: impl FnOnce() -> u64,
) -> raft::Standing {
    let is_founder = match &group.created {
        Some(created) if planted.is(PlantedBug::WipedNodeFoundsAgain) => {
            created.entry.founders().contains(&identity.node)
        }
        Some(created) => created.entry.is_founded_in(identity),
        None => {
            !identity.is_recovered() && identity.node.0 <= identity.nodes && !has_moved_in(group, planted)
        }
    };
    if is_founder {
        raft::Standing::Whole
    } else {
        raft::Standing::Forgetful { episode: random().max(1), told: None }
    }
}

fn has_moved_in(group: &Group, planted: Planted) -> bool {
    if planted.is(PlantedBug::ReturningFounderWhole) {
        return false;
    }
    group.since > 0
}

/// Whether a shard's replica has to ignore a configuration that lists it as a learner, until the node has the
/// catalog behind it. That catalog may replace the replica, which must not have got a vote by then. The
/// controller waits for a destination's catalog, but a wipe can take the node back to an older one.
pub(super) fn awaits_catalog(raft: &Raft, offered: &raft::Configuration, config: &Config) -> bool {
    if config.planted.is(PlantedBug::DestinationWithOldCatalog) {
        return false;
    }
    let is_learner = offered.member(raft.id()).is_some_and(|own| !own.is_voter);
    is_learner && !raft.is_voter() && offered.revision > config.members.get().revision
}

fn raft_config(config: &Config, group: &Group) -> raft::Config {
    raft::Config {
        id: config.node(),
        voters: group.created.as_ref().map_or_else(|| config.layout.voters(), |it| it.entry.founders()),
        election_ticks: config.times.election_ticks,
        heartbeat_ticks: config.times.heartbeat_ticks,
        append_bytes_max: config.limits.append_bytes_max,
        window_messages_max: config.limits.window_messages_max,
        window_bytes_max: config.limits.window_bytes_max,
        cache_bytes_max: config.limits.cache_bytes_max,
        uncommitted_bytes_max: config.limits.uncommitted_bytes_max,
        reads_pending_max: config.limits.reads_pending_max,
        read_mode: config.read_mode,
        planted: config.planted,
    }
}

/// Returns the low half of a random number, which Raft uses as jitter.
pub(crate) fn low_word(random: u64) -> u32 {
    u32::try_from(random & u64::from(u32::MAX)).expect("masked to 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::groups::Groups;

    #[test]
    fn only_a_learner_waits_for_the_catalog_of_a_configuration() {
        let config = Config::for_tests(3);
        let group = Groups::of(&config.layout).get(ShardId(0)).expect("it exists").clone();
        let standing = raft::Standing::Forgetful { episode: 7, told: None };
        let membership = Some(raft::Membership { replica: UNKNOWN_REPLICA, ..raft::Membership::default() });
        let recovered = raft::Recovered { standing, membership, ..raft::Recovered::default() };
        let raft = Raft::new(raft_config(&config, &group), recovered, 0).expect("it is empty");
        let mut offered = raft::Configuration::founding(&config.layout.voters());
        for (revision, is_voter, waits) in [(0, false, false), (1, false, true), (1, true, false)] {
            (offered.revision, offered.members[0].is_voter) = (revision, is_voter);
            assert_eq!(awaits_catalog(&raft, &offered, &config), waits);
        }
    }
}

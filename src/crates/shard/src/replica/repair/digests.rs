//! Detects replicas whose states differ: the leader compares their digests at the same log index.
//!
//! ```text
//!  every replica: records its digest every STRIDE entries, and keeps the last few; adds the current one
//!  follower ── every 2 s: digests ──► leader ─┬─ a replica differs from a majority ──► Rebuild
//!                                             ├─ the leader differs: repairs itself and steps down
//!                                             └─ no majority: logged only
//! ```
//!
//! The majority is right, whichever node leads: a leader that imposed its own digest would spread the
//! corruption of its memory.
//!
//! Invariants: a state is discarded only because of a digest on which a majority of the voters, counted by
//! node, agree at the same index. A replica that receives a `Rebuild` first compares it with its own digest
//! at that index.
//!
//! The digests belong to the replica. Recording one costs a comparison per entry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_raft::Configuration;
use distribkv_state::machine::Machine;

use crate::route::parcel::{DIGESTS_MAX, Digest, DigestReport, Rebuild};
use crate::runner_config::Config;

const LOG_TARGET: &str = "distribkv::shard::digests";

/// Entries between two recorded digests.
const STRIDE: u64 = 1024;

/// The most recorded digests. Together with the current one they fit into a parcel.
const RECORDED_MAX: usize = DIGESTS_MAX - 1;

/// The interval at which a follower sends its digests.
const SEND_EVERY: Duration = Duration::from_secs(2);

/// The digests of a replica and, on a leader, those of its followers.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    /// The name of the group, for the log.
    group: Arc<str>,
    recorded: VecDeque<Digest>,
    sent_at: Option<Instant>,
    others: BTreeMap<NodeId, Vec<Digest>>,
    /// The last index without a majority, so that each is logged once.
    disputed: Index,
}

/// A replica whose digest differs from that of the majority.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// The leader itself.
    Own {
        index: Index,
        own: u64,
        majority: u64,
    },
    Follower {
        node: NodeId,
        index: Index,
        majority: u64,
    },
}

impl Digests {
    pub(crate) fn new(group: &Arc<str>) -> Self {
        Self { group: Arc::clone(group), ..Self::default() }
    }

    /// Records the digest after an applied entry, if its index is a multiple of [`STRIDE`].
    pub(crate) fn record(&mut self, state: &dyn Machine) {
        let index = state.applied();
        if index.0.is_multiple_of(STRIDE) {
            if self.recorded.len() >= RECORDED_MAX {
                self.recorded.pop_front();
            }
            self.recorded.push_back(Digest { index, digest: state.digest() });
        }
    }

    /// The recorded digests and the current one.
    pub(crate) fn own(&self, state: &dyn Machine) -> Vec<Digest> {
        let current = Digest { index: state.applied(), digest: state.digest() };
        let recorded = self.recorded.iter().copied();
        recorded.filter(|digest| digest.index != current.index).chain([current]).collect()
    }

    /// Whether the digests are due to be sent to the leader, which this call records.
    pub(crate) fn begin_sending(&mut self, now: Instant) -> bool {
        let is_due = self.sent_at.is_none_or(|sent| now.since(sent) >= SEND_EVERY);
        if is_due {
            self.sent_at = Some(now);
        }
        is_due
    }

    /// Drops the digests of other replicas, because this one is not the leader.
    pub(crate) fn forget_others(&mut self) {
        self.others.clear();
    }

    /// Leader: compares the digests of a follower with all others. No mismatch follows one of the leader
    /// itself.
    pub(crate) fn receive(
        &mut self,
        received: DigestReport,
        own: &[Digest],
        members: &Configuration,
        config: &Config,
    ) -> Vec<Mismatch> {
        let DigestReport { shard, node, digests } = received;
        let indexes: Vec<Index> = digests.iter().map(|digest| digest.index).collect();
        self.others.insert(node, digests);
        self.others.retain(|node, _| members.member(*node).is_some());
        let mut found = Vec::new();
        for index in indexes {
            self.compare(shard, index, own, (members, config), &mut found);
            if matches!(found.last(), Some(Mismatch::Own { .. })) {
                break;
            }
        }
        found
    }

    fn compare(
        &mut self,
        shard: ShardId,
        index: Index,
        own: &[Digest],
        (members, config): (&Configuration, &Config),
        found: &mut Vec<Mismatch>,
    ) {
        let at = |digests: &[Digest]| digests.iter().find(|digest| digest.index == index).map(|d| d.digest);
        let others = self.others.iter().map(|(node, digests)| (*node, at(digests)));
        let all = others.chain([(config.node(), at(own))]);
        let votes: Vec<(NodeId, u64)> = all.filter_map(|(node, digest)| Some((node, digest?))).collect();
        let count = |digest: u64| members.voters().filter(|it| votes.contains(&(it.node, digest))).count();
        let mut majority = votes.iter().map(|vote| vote.1).find(|digest| count(*digest) >= members.quorum());
        if config.planted.is(PlantedBug::DigestOfLeaderCounts) {
            majority = at(own);
        }
        let Some(majority) = majority else {
            // Logged even before all digests have arrived: the missing replica may return with a copy of the
            // wrong state, which then has the majority.
            let is_split = votes.iter().any(|vote| vote.1 != votes[0].1);
            if is_split && index > self.disputed {
                self.disputed = index;
                tracing::error!(
                    target: LOG_TARGET, %shard, group = %self.group, %index, ?votes,
                    "replicas differ, cannot repair without a majority"
                );
            }
            return;
        };
        for (node, digest) in votes.into_iter().filter(|vote| vote.1 != majority) {
            if node == config.node() {
                found.push(Mismatch::Own { index, own: digest, majority });
                return;
            }
            found.push(Mismatch::Follower { node, index, majority });
        }
    }

    /// The own digest at the index of a leader's report, if it differs from the majority's.
    pub(crate) fn differing(&self, request: &Rebuild, state: &dyn Machine) -> Option<u64> {
        let own = self.own(state).into_iter().find(|digest| digest.index == request.index)?;
        (own.digest != request.digest).then_some(own.digest)
    }
}

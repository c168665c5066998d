//! A shard that stays without a leader: when its replica asks the others for entries (`raft::copying`), and
//! when it reports that only an operator can help.
//!
//! Pure, apart from its log lines.

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_raft::{Body, Message, QuorumStatus, Raft, Standing};

const LOG_TARGET: &str = "distribkv::shard::leaderless";

/// Election timeouts without a leader before the first request for entries. An ordinary election takes less.
const ASK_AFTER: u64 = 2;

/// Election timeouts without a leader and without new entries before the first report.
const REPORT_AFTER: u64 = 6;

/// Election timeouts between two reports.
const REPORT_EVERY: u64 = 60;

/// Election timeouts for which a peer's request counts as current.
const PEER_AGE_MAX: u64 = 3;

const WAY_OUT: &str = "To continue without the lost data, stop all nodes and create a new cluster from the \
    most complete directory with `kvserver restore --from-data-dir DIR`, or from a backup";

/// The replica that may have no leader.
pub(crate) struct Observed<'a> {
    pub(crate) shard: ShardId,
    pub(crate) group: &'a str,
    pub(crate) raft: &'a Raft,
    pub(crate) is_state_damaged: bool,
}

/// The time since a replica last knew a leader.
#[derive(Debug, Default)]
pub(crate) struct Leaderless {
    /// Ticks since `timeouts` last grew.
    ticks: u32,
    /// Election timeouts without a leader.
    timeouts: u64,
    /// The last index of the log at that time.
    last_index: Option<Index>,
    /// The value of `timeouts` from which the next report is due.
    report_at: u64,
    /// The peers that have no leader either, with the value of `timeouts` at their last request.
    peers: BTreeMap<NodeId, (QuorumStatus, u64)>,
}

impl Leaderless {
    /// Records the requests of peers that have no leader, and the voters that a new replica has replaced.
    pub(crate) fn observe(&mut self, message: &Message, raft: &Raft) {
        let is_request = matches!(message.body, Body::EntriesAsk { .. } | Body::TermAsk { .. });
        let Some(voter) = raft.configuration().voters().find(|voter| voter.node == message.from) else {
            return;
        };
        if voter.replica != message.envelope.from {
            self.peers.insert(message.from, (QuorumStatus::Forgetful, self.timeouts));
        } else if is_request {
            self.peers.insert(message.from, (message.voice, self.timeouts));
        }
    }

    /// Whether there was time for an ordinary election, and for one after a copy of entries.
    pub(crate) fn is_long(&self) -> bool {
        self.timeouts >= 2 * ASK_AFTER
    }

    /// Postpones the report, because the replica got entries or the offer of a table.
    pub(crate) fn progressed(&mut self) {
        self.report_at = self.timeouts + REPORT_AFTER;
    }

    /// Advances time. Returns whether a request for entries is due.
    pub(crate) fn tick(&mut self, ticks: u32, replica: &Observed<'_>) -> bool {
        let raft = replica.raft;
        if raft.leader().is_some() {
            *self = Self::default();
            return false;
        }
        self.ticks = self.ticks.saturating_add(ticks);
        if self.ticks < raft.config().election_ticks {
            return false;
        }
        (self.ticks, self.timeouts) = (0, self.timeouts + 1);
        if self.last_index.replace(raft.last_index()) != Some(raft.last_index()) {
            self.progressed();
        }
        self.peers.retain(|_, (_, at)| self.timeouts - *at <= PEER_AGE_MAX);
        if self.timeouts >= self.report_at && self.report(replica) {
            self.report_at = self.timeouts + REPORT_EVERY;
        }
        self.timeouts >= ASK_AFTER
    }

    /// Logs why no leader can be elected, if waiting for other nodes will not help. Returns whether it did.
    fn report(&self, &Observed { shard, group, raft, is_state_damaged }: &Observed<'_>) -> bool {
        let (voters, quorum) = (raft.configuration().voters().count(), raft.configuration().quorum());
        let is_listed = raft.configuration().voters().any(|voter| voter.node == raft.id());
        let is_lost = matches!(raft.standing(), Standing::Forgetful { .. }) || !raft.is_voter();
        let own = (is_listed && is_lost).then(|| raft.id());
        let peers = self.peers.iter().filter(|(_, (status, _))| !status.counts()).map(|(node, _)| *node);
        let nodes: Vec<u32> = own.into_iter().chain(peers).map(|node| node.0).collect();
        // One of two voters recovers from the other, until the members change.
        if nodes.len() > (voters - quorum).max((raft.configuration().stamp.version == 0).into()) {
            tracing::error!(
                target: LOG_TARGET,
                %shard, %group, ?nodes,
                "no leader can be elected: these nodes lost their votes, and the others are no majority. \
                 {WAY_OUT}"
            );
            return true;
        }
        if is_state_damaged {
            tracing::error!(
                target: LOG_TARGET,
                %shard, %group,
                "no leader is elected, and no node has sent a table that repairs this replica. Start all \
                 nodes. If the damage was a transient read error, restart this node"
            );
            return true;
        }
        let Standing::Damaged { last_index, .. } = raft.standing() else { return false };
        let is_stuck = self.peers.len() + 1 == voters && !raft.awaits_table();
        if is_stuck {
            tracing::error!(
                target: LOG_TARGET,
                %shard, %group, first_missing = %raft.last_index().next(), %last_index,
                "no leader can be elected: no node can supply entries that may have been acknowledged. \
                 {WAY_OUT}"
            );
        }
        is_stuck
    }
}

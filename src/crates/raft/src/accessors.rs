//! The state of a replica, as its driver and its tests read it.

use distribkv_base::ids::{Index, NodeId, Term};

use crate::progress::{Mode, Progress};
use crate::{Config, Entry, Peer, Raft, Role, RoleState, Standing};

impl Raft {
    /// The size of the entries that this leader has proposed and not committed yet.
    #[doc(hidden)]
    #[must_use]
    pub fn uncommitted_bytes(&self) -> usize {
        if let RoleState::Leader(own) = &self.role { own.uncommitted_bytes } else { 0 }
    }

    /// The id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// The replica's settings.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> Role {
        match self.role {
            RoleState::Follower { .. } => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match self.role {
            RoleState::Follower { leader } => leader,
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(_) => Some(self.config.id),
        }
    }

    /// Whether this replica leads in exactly this term.
    #[must_use]
    pub fn leads_in(&self, term: Term) -> bool {
        self.role() == Role::Leader && self.term == term
    }

    /// The commit index.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The last index of the log, durable or not.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The last durable index of this replica's current log.
    #[must_use]
    pub fn persisted_index(&self) -> Index {
        self.log.persisted()
    }

    /// The last index that the driver reported as applied.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.log.applied()
    }

    /// The last index that was compacted away; a table covers it. 0 if the log is complete.
    #[must_use]
    pub fn log_start(&self) -> Index {
        self.log.start()
    }

    /// What this replica may do after a loss of data.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.recovery.standing()
    }

    /// The term of an entry: 0 at index 0, the term of the table's last entry at the log's start, `None`
    /// outside the log.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// An entry, if it is in memory. Otherwise it is durable, and the driver reads it from the log.
    #[must_use]
    pub fn cached(&self, index: Index) -> Option<&Entry> {
        self.log.cached(index)
    }

    /// The state of every follower on a leader; empty on other replicas.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        let RoleState::Leader(leader) = &self.role else { return Vec::new() };
        let peer = |(&id, progress): (&NodeId, &Progress)| Peer {
            id,
            is_voter: progress.is_voter,
            matched: progress.matched(),
            next: progress.next(),
            is_probed: progress.mode() == Mode::Probe,
            in_flight: progress.in_flight(),
            is_active: progress.contact_ticks < self.config.election_ticks,
            willing: progress.willing,
            voice: progress.quorum_status,
            snapshot: match progress.mode() {
                Mode::Snapshot { pending } => Some(pending),
                Mode::Probe | Mode::Replicate => None,
            },
        };
        leader.peers.iter().map(peer).collect()
    }

    /// Ticks since a follower last had contact with its leader, or a leader with a quorum; `None` without a
    /// leader.
    #[must_use]
    pub fn contact_ticks(&self) -> Option<u32> {
        match &self.role {
            RoleState::Follower { leader } => leader.map(|_| self.timer.silent_ticks),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(leader) => Some(leader.contact_ticks()),
        }
    }

    /// The target of the current leadership transfer.
    #[must_use]
    pub fn transferring(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        leader.transfer.map(|transfer| transfer.to)
    }

    /// Whether the oldest pending write is older than T. The disk then counts as stalled, and this node must
    /// not lead.
    #[must_use]
    pub fn disk_stalled(&self) -> bool {
        self.writes.oldest_age(self.now_tick).is_some_and(|age| age > u64::from(self.config.election_ticks))
    }
}

//! The one definition of a node's health: it is healthy if it has none of these problems, in any group.
//!
//! The part that detects a problem adds it to [`Metric::Problems`]. `kvctl status`, the status page, the
//! probes and the `ready` line read it from there.

use std::collections::BTreeMap;

use super::catalog::Metric;
use super::readings::Readings;

/// A reason not to rely on a node. They are listed from the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// A replica reaches no leader.
    NoLeader,
    /// A lane refuses writes.
    DiskFull,
    /// An etcd keyspace has a NOSPACE alarm.
    Alarm,
    /// The state of a replica is being replaced by a peer's.
    Damaged,
    /// A replica may lack entries that it has acknowledged.
    Recovering,
    /// A replica has no vote, although its node is no learner.
    NoVote,
    /// A replica waits for the tables of a peer.
    Fetching,
    /// A replica is too far behind for its clients, or has not caught up since it joined.
    Lagging,
    /// A handshake with another member fails, although its address answers.
    RefusedLink,
    /// A created keyspace has no leader, or this node cannot listen on its port.
    Unavailable,
    /// A shard refuses new sessions, and so the writes of new clients.
    SessionsFull,
    /// A write of a lane does not end.
    DiskStalled,
}

impl Problem {
    pub const ALL: [Self; 12] = [
        Self::NoLeader,
        Self::DiskFull,
        Self::Alarm,
        Self::Damaged,
        Self::Recovering,
        Self::NoVote,
        Self::Fetching,
        Self::Lagging,
        Self::RefusedLink,
        Self::Unavailable,
        Self::SessionsFull,
        Self::DiskStalled,
    ];

    /// The value of the label `problem`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.words().0
    }

    /// The name, and the words that follow the affected objects.
    const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::NoLeader => ("no_leader", "without a leader"),
            Self::DiskFull => ("disk_full", "with a full disk"),
            Self::Alarm => ("alarm", "with a NOSPACE alarm"),
            Self::Damaged => ("damaged", "damaged"),
            Self::Recovering => ("recovering", "recovering"),
            Self::NoVote => ("no_vote", "without a vote"),
            Self::Fetching => ("fetching", "fetching data"),
            Self::Lagging => ("lagging", "lagging"),
            Self::RefusedLink => ("refused_link", "refused"),
            Self::Unavailable => ("keyspace_unavailable", "without a leader or a port"),
            Self::SessionsFull => ("sessions_full", "at the limit of sessions"),
            Self::DiskStalled => ("disk_stalled", "with a stalled disk"),
        }
    }

    /// Whether a node with this problem is not ready. The others may affect all nodes alike, or need clients
    /// that delete keys, so a load balancer has to keep the node.
    #[must_use]
    pub const fn prevents_readiness(self) -> bool {
        use Problem::*;
        !matches!(self, DiskFull | Alarm | RefusedLink | Unavailable | SessionsFull | DiskStalled)
    }

    /// The number of affected objects in the totals of a summary. Version 0.1 has only some other metrics.
    #[must_use]
    pub fn count_in(self, totals: &BTreeMap<String, u64>) -> u64 {
        let earlier = match self {
            Self::NoLeader => Some(Metric::GroupsLeaderless),
            Self::DiskFull => Some(Metric::DiskFull),
            Self::Damaged => Some(Metric::ReplicasDamaged),
            Self::Recovering => Some(Metric::ReplicasRecovering),
            Self::Lagging => Some(Metric::ReplicasLagging),
            Self::Alarm | Self::NoVote | Self::Fetching | Self::RefusedLink | Self::Unavailable => None,
            Self::SessionsFull | Self::DiskStalled => None,
        };
        totals.get(&self.series()).or_else(|| totals.get(earlier?.name())).copied().unwrap_or(0)
    }

    /// Its key in the totals of a summary.
    pub(super) fn series(self) -> String {
        format!("{}:{}", Metric::Problems.name(), self.name())
    }
}

#[doc(hidden)]
impl Readings {
    /// Counts objects with a problem. `scope` is the kind of a group, `keyspaces`, `lanes` or `links`.
    pub fn add_problem(&mut self, problem: Problem, scope: &str, count: u64) {
        self.add(Metric::Problems, &[problem.name(), scope], count);
    }

    /// The number of objects with a problem.
    #[must_use]
    pub fn problem_count(&self, problem: Problem) -> u64 {
        self.scopes(problem).map(|(_, count)| count).sum()
    }

    /// The problems of the node, each with a text such as `etcd group without a vote`.
    pub fn problems(&self) -> impl Iterator<Item = (Problem, String)> {
        Problem::ALL.into_iter().flat_map(move |problem| {
            self.scopes(problem).map(move |(scope, count)| {
                let objects = match scope {
                    "hashed" => format!("{count} replicas"),
                    "lanes" | "links" | "keyspaces" => format!("{count} {scope}"),
                    group => format!("{group} group"),
                };
                (problem, format!("{objects} {}", problem.words().1))
            })
        })
    }

    fn scopes(&self, problem: Problem) -> impl Iterator<Item = (&str, u64)> {
        let found = self
            .numbers(Metric::Problems)
            .filter(move |(labels, count)| labels[0] == problem.name() && **count > 0);
        found.map(|(labels, count)| (labels[1].as_str(), *count))
    }
}

//! The report of a restore from a data directory: how far each shard reached, and what it lost.

use std::fmt;

use distribkv_base::ids::{ClusterId, Index, NodeId, Revision, ShardId, Term};

/// The result of a restore from a data directory.
#[derive(Clone, Debug)]
pub struct DirectoryReport {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The id of the old cluster.
    pub old_cluster: ClusterId,
    /// The node that the directory belongs to.
    pub survivor: NodeId,
    /// The damaged files, with position and kind of the damage. Warnings about keyspaces follow.
    pub damages: Vec<String>,
    /// The hashed shards that the new node holds, in order.
    pub shards: Vec<ShardReport>,
    /// The additional groups that were used or lost data, and then those of created keyspaces, in order.
    pub groups: Vec<ShardReport>,
}

/// The restored state of a shard, in the numbers of the old cluster.
#[derive(Clone, Debug)]
pub struct ShardReport {
    pub shard: ShardId,
    /// The last applied entry.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The revision after that entry.
    pub revision: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The digest of the state.
    pub digest: u64,
    /// The number of applied entries after the recorded commit index.
    pub past_commit: u64,
    /// The data that the survivor once had and that is not restored.
    pub losses: Vec<Loss>,
}

/// Data of a shard that is not restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The first of these entries is lost, and the others may depend on it.
    Entries {
        /// The first entry that is not applied.
        first: Index,
        /// The last entry that the replica is known to have had.
        last: Index,
    },
    /// The entries from this index on are applied, but lost entries of a later term may have replaced them.
    Replaced(Index),
    /// The replica does not know where its log ended.
    UnknownEnd,
    /// Adjacent blocks of the table are damaged.
    Keys {
        /// The last readable key before them.
        after: Option<Vec<u8>>,
        /// The first readable key after them.
        before: Option<Vec<u8>>,
    },
    /// The number of keys in all damaged blocks.
    KeyCount(u64),
    /// The table, which ends at this entry, cannot be opened.
    Table(Index),
    /// A run above the full one is damaged, or cannot be opened.
    RecentTable {
        /// The first entry that it covers.
        first: Index,
        /// The last one.
        last: Index,
    },
    /// The transaction in this entry is the first that was refused, because it reads dropped history.
    History(Index),
    /// The table is used, although the other replicas had another state.
    Diverged,
    /// The manifest of the shard's lane is lost.
    Lane,
}

impl fmt::Display for ShardReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, index, term, revision, keys, past_commit, .. } = self;
        write!(
            f,
            "shard {shard} reached entry {index} of term {term}, revision {revision}: {keys} keys, \
             {past_commit} entries applied past the recorded commit index"
        )
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REPLAYED: &str = "Later entries were applied without them, so appends, conditional writes and \
                                transactions of this shard may have other results than clients saw";
        match self {
            Self::Entries { first, last } => write!(
                f,
                "entries {first} to {last} are missing, because the log is damaged at entry {first}. \
                 `kvserver dump --values` prints the readable ones"
            ),
            Self::Replaced(first) => write!(
                f,
                "the entries from {first} on may be outdated: the damaged part of the log had a later term"
            ),
            Self::UnknownEnd => f.write_str(
                "the log is damaged or the replica was recovering: it may have had further entries",
            ),
            Self::Keys { after, before } => {
                let name = |key: &Option<Vec<u8>>, end: &str| {
                    key.as_ref().map_or_else(|| end.to_owned(), |key| format!("\"{}\"", key.escape_ascii()))
                };
                let (after, before) = (name(after, "its start"), name(before, "its end"));
                write!(f, "the keys of the table between {after} and {before} are missing")
            }
            Self::KeyCount(keys) => write!(f, "{keys} keys of the table are missing in total. {REPLAYED}"),
            Self::Table(index) => write!(f, "all writes up to entry {index} are missing. {REPLAYED}"),
            Self::RecentTable { first, last } => write!(
                f,
                "writes of entries {first} to {last} are missing: keys may be absent, have older values, or \
                 exist although they were deleted. {REPLAYED}"
            ),
            Self::History(index) => write!(
                f,
                "the transaction in entry {index} reads lost history, so its writes are missing. {REPLAYED}"
            ),
            Self::Diverged => {
                f.write_str("its state differed from that of the other nodes, and may be wrong")
            }
            Self::Lane => f.write_str("all keys are missing, because the manifest of its lane is lost"),
        }
    }
}

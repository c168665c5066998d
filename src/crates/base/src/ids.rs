//! Numeric ids, each with its own type, so that the compiler detects mix-ups.
//!
//! This module uses no other. Every id is `Copy` and ordered, and little-endian on disk and on the wire
//! (codecs write `.0`). Zero is never a valid node, session or sequence, nor the term or index of an entry:
//! it stands for "before the first one".

use std::fmt;
use std::hash::Hasher;

macro_rules! id {
    // Printed as a decimal number.
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        id!($(#[$doc])* $name($inner), |id, f| fmt::Display::fmt(&id, f));
    };
    // Printed as 16 hexadecimal digits.
    ($(#[$doc:meta])* $name:ident($inner:ty), hexadecimal) => {
        id!($(#[$doc])* $name($inner), |id, f| write!(f, "{id:016x}"));
    };
    ($(#[$doc:meta])* $name:ident($inner:ty), |$id:ident, $f:ident| $print:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, $f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let $id = self.0;
                $print
            }
        }

        impl $name {
            /// The next id. Panics on overflow, which no cluster reaches.
            #[must_use]
            #[inline]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("ids are counted up from zero"))
            }
        }
    };
}

id!(
    /// One server process of a cluster: 1 to n.
    NodeId(u32)
);
id!(
    /// One core of a node, counted from 0: one executor.
    CoreId(u32)
);
id!(
    /// One Raft group, counted from 0.
    ShardId(u32)
);
id!(
    /// One log on disk, counted from 0 on each node.
    LaneId(u32)
);
id!(
    /// One of the 16384 key slots.
    Slot(u16)
);
id!(
    /// A Raft term. 0 before the first election.
    Term(u64)
);
id!(
    /// A Raft log index. 0 before the first entry.
    Index(u64)
);
id!(
    /// A shard's counter of changes. It starts at 1.
    Revision(u64)
);
id!(
    /// A client session. Composed of its shard and the log index of its Open entry.
    SessionId(u64)
);
id!(
    /// A client's request within its session: 1, 2, 3, …
    Sequence(u64)
);
id!(
    /// Identifies a cluster; see the identity module.
    ClusterId(u64),
    hexadecimal
);
id!(
    /// The random id of a data directory, created with it.
    DirectoryId(u64),
    hexadecimal
);

/// The random identity of a cluster. It tells apart two clusters with the same [`ClusterId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Never 0.
    pub id: u64,
    /// Whether the ids in etcd's headers derive from it. An upgraded cluster keeps its ids instead.
    pub is_public: bool,
}

/// Hashes an id with one multiplication. Use it only for ids that the cluster assigns: a client that chooses
/// ids could force collisions.
#[derive(Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u32(&mut self, id: u32) {
        self.write_u64(u64::from(id));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ids_are_hexadecimal_and_counted_ids_decimal() {
        assert_eq!(ClusterId(0xbeef).to_string(), "000000000000beef");
        assert_eq!(DirectoryId(u64::MAX).to_string(), "ffffffffffffffff");
        assert_eq!(format!("{:>4}", NodeId(12)), "  12");
    }
}

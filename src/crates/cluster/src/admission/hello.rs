//! The handshake of a link: the hello, the verdict on it, and their encoding. The hello carries the protocol
//! version, which covers parcels and frames too. This is version 1.
//!
//! ```text
//! hello     0        4      8      10      12      16        24          32         40
//!           ├ format ┼ node ┼ core ┼ minor ┼ nodes ┼ cluster ┼ directory ┼ settings ┤
//!           40            48             56                                           64
//!           ├ incarnation ┼ recovered_at ┼ bit 0: may vote, bits 1 to 63: predecessor ┤
//! verdict   0        4                                        68
//!           ├   0    ┼ the hello of the welcoming node ───────┤
//!           0        4      12       20        24
//!           ├ reason ┼ ours ┼ theirs ┼ may vote ┼ settings of who refuses, for reasons 2 and 3; else zeros ┤
//! ```
//!
//! Reasons: 1 format, 2 cluster, 3 settings, 4 node, 5 directory, 6 incarnation, 7 recovery, 8 no witness,
//! 9 members, 10 instance. All numbers are little-endian.
//!
//! A node serves beside the minor versions from `LINK_MINOR_MIN` on, which include the previous release.
//! A rolling upgrade from an older one passes through those. A later minor version may use a new parcel or
//! command only when it is [finalized](super::Finalization).
//!
//! Pure: encodes and decodes. The consequences of a verdict are decided elsewhere.

use bytes::{Buf, Bytes};
use distribkv_base::ids::{ClusterId, CoreId, DirectoryId, NodeId};
use distribkv_base::level::Level;
use distribkv_log::{Identity, PeerDirectory, RecoveredAt};

use super::settings::PeerSettings;
use crate::members::Catalog;

/// The version of the protocol between nodes.
pub const LINK_FORMAT: u32 = 1;

/// The minor version of the protocol.
pub const LINK_MINOR: u16 = 16;

/// The oldest minor version that this one serves beside, and its release.
const LINK_MINOR_MIN: u16 = 14;
const OLDEST_RELEASE: &str = "0.5.0";

/// The size of an encoded hello.
pub const HELLO_BYTES: usize = 64;

/// The size of an encoded verdict.
pub const VERDICT_BYTES: usize = 4 + HELLO_BYTES;

/// The first message on a link: the identity and settings of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version of the sender.
    pub format: u32,
    /// Its minor version.
    pub minor: u16,
    /// The sender.
    pub node: NodeId,
    /// The sender's core that opened the link.
    pub core: CoreId,
    /// The number of founders of its cluster.
    pub nodes: u32,
    /// The cluster of the sender.
    pub cluster: ClusterId,
    /// The id of its data directory.
    pub directory: DirectoryId,
    /// The hash of the settings that must agree.
    pub settings: u64,
    /// The id of the current start of its data directory.
    pub incarnation: u64,
    /// The id of an earlier start that the current one descends from; 0 if it names none.
    pub predecessor: u64,
    /// The time at which its data directory replaced a lost one.
    pub recovered_at: RecoveredAt,
    /// Whether it may vote.
    pub standing: Standing,
}

/// Why a hello was refused. On both ends of the link `ours` is the value of the refusing node and `theirs`
/// that of the refused node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// Another protocol version, or a minor version that is too old. It then has the minor versions.
    Format {
        /// The version of the refusing node.
        ours: u32,
        /// The version of the refused node.
        theirs: u32,
    },
    /// Another cluster.
    Cluster {
        /// The cluster of the refusing node.
        ours: ClusterId,
        /// The cluster of the refused node.
        theirs: ClusterId,
    },
    /// Other values of settings that must agree.
    Settings {
        /// The hash of the refusing node.
        ours: u64,
        /// The hash of the refused node.
        theirs: u64,
    },
    /// An id outside the cluster, or the receiver's own.
    Node {
        /// The refusing node.
        ours: NodeId,
        /// The refused node.
        theirs: NodeId,
    },
    /// The node is known with another data directory: it was wiped, or it uses the directory of another node.
    Directory {
        /// The recorded directory.
        noted: DirectoryId,
        /// The directory in the hello.
        theirs: DirectoryId,
    },
    /// The hello does not descend from the recorded start of its data directory: an older copy is in use, or
    /// the refusing node has missed starts.
    Incarnation {
        /// The newest known start.
        newest: u64,
        /// The start in the hello.
        theirs: u64,
    },
    /// The node is known with a data directory of a later recovery: an older directory is in use, or the
    /// clock was behind during this recovery.
    Recovery {
        /// When the recorded directory was recovered.
        newest: RecoveredAt,
        /// When the directory in the hello was recovered.
        theirs: RecoveredAt,
    },
    /// The refusing node was recovered and does not know the other, whose directory is new: it may have
    /// forgotten an older directory of that node.
    NoWitness {
        /// When the refusing node was recovered. Never: the founders that could know it were removed.
        ours: RecoveredAt,
        /// The directory in the hello.
        theirs: DirectoryId,
    },
    /// One of the nodes needs the other's catalog of members first, or the refused node is no member.
    Members {
        /// The revision of the refusing node's catalog.
        ours: u64,
    },
    /// The nodes belong to two clusters that were founded with the same settings.
    Instance {
        /// The instance of the refusing node.
        ours: u64,
        /// The instance of the refused node.
        theirs: u64,
    },
}

/// Whether a node may vote and acknowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It may not: its data directory is new, and too few other nodes are known to have recorded it.
    New,
    /// It may vote and acknowledge.
    Entitled,
}

/// The refusal of a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The reason.
    pub rejection: Rejection,
    /// The standing of the refusing node.
    pub standing: Standing,
    /// The settings of the node that refuses, as they came over the link. Only a rejection for the cluster or
    /// its settings has them.
    pub settings: Option<PeerSettings>,
}

/// The answer to a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The directory is recorded. Contains the hello of the node that recorded it.
    Welcome(Hello),
    /// The link is refused.
    Rejected(Refusal),
}

impl Hello {
    /// Whether the sender has replicas of the additional groups.
    #[deprecated(note = "every admitted node has them")]
    #[must_use]
    pub fn has_additional_groups(&self) -> bool {
        self.minor >= 2
    }

    /// Whether this version can serve beside that of the sender.
    #[doc(hidden)]
    #[must_use]
    pub fn is_supported(&self) -> bool {
        self.format == LINK_FORMAT && self.minor >= LINK_MINOR_MIN
    }

    /// Whether the sender knows shard batches.
    #[doc(hidden)]
    #[must_use]
    pub fn can_finalize(&self) -> bool {
        self.level() >= Level::SHARD_BATCHES
    }

    /// The highest level of finalization that the sender knows.
    #[doc(hidden)]
    #[must_use]
    pub fn level(&self) -> Level {
        Level::of_link_minor(self.minor)
    }

    /// The hello of the node with this identity, from core 0.
    #[must_use]
    pub fn of(identity: &Identity) -> Self {
        Self {
            format: LINK_FORMAT,
            minor: LINK_MINOR,
            node: identity.node,
            core: CoreId(0),
            nodes: identity.nodes,
            cluster: identity.cluster,
            directory: identity.directory,
            settings: identity.cluster_hash,
            incarnation: identity.start_id,
            predecessor: if identity.entitled { identity.ancestors.latest() } else { 0 },
            recovered_at: identity.recovered_at,
            standing: if identity.entitled { Standing::Entitled } else { Standing::New },
        }
    }

    /// The part that the receiver records.
    #[must_use]
    pub fn peer_directory(&self) -> PeerDirectory {
        PeerDirectory { directory: self.directory, recovered_at: self.recovered_at }
    }

    /// The reason to refuse the other hello, as far as it follows from the two hellos and the members.
    pub(super) fn compare(&self, other: &Self, members: Option<&Catalog>) -> Option<Rejection> {
        if other.format != self.format {
            Some(Rejection::Format { ours: self.format, theirs: other.format })
        } else if other.cluster != self.cluster {
            Some(Rejection::Cluster { ours: self.cluster, theirs: other.cluster })
        } else if !other.is_supported() {
            // The cluster comes first, because that refusal does not end a voter of another cluster.
            Some(Rejection::Format { ours: self.minor.into(), theirs: other.minor.into() })
        } else if other.settings != self.settings || other.nodes != self.nodes {
            Some(Rejection::Settings { ours: self.settings, theirs: other.settings })
        } else if other.node == self.node
            || other.node.0 == 0
            || (members.is_none() && other.node.0 > self.nodes)
        {
            Some(Rejection::Node { ours: self.node, theirs: other.node })
        } else {
            self.compare_member(other, members?)
        }
    }

    fn compare_member(&self, other: &Self, members: &Catalog) -> Option<Rejection> {
        let Some(member) = members.node(other.node) else {
            return Some(Rejection::Members { ours: members.revision });
        };
        let known = member.other_directory(other.peer_directory())?;
        Some(match members.has_removed(other.node) {
            true => Rejection::Members { ours: members.revision },
            false => other.other_directory(known),
        })
    }

    /// The reason to refuse the sender, which is known with another directory.
    pub(super) fn other_directory(&self, known: PeerDirectory) -> Rejection {
        match self.recovered_at {
            RecoveredAt::NEVER => Rejection::Directory { noted: known.directory, theirs: self.directory },
            theirs => Rejection::Recovery { newest: known.recovered_at, theirs },
        }
    }

    /// Encodes the hello.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut out = Vec::with_capacity(HELLO_BYTES);
        let core = u16::try_from(self.core.0).expect("a node has few cores");
        for word in [self.format, self.node.0, u32::from(core) | u32::from(self.minor) << 16, self.nodes] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let last = [self.incarnation, self.recovered_at.0];
        for word in [self.cluster.0, self.directory.0, self.settings].into_iter().chain(last) {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(
            &(self.predecessor << 1 | u64::from(self.standing == Standing::Entitled)).to_le_bytes(),
        );
        out.try_into().expect("four words of 4 bytes and six of 8")
    }

    /// Decodes a hello.
    #[must_use]
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Self {
        let last = (&bytes[HELLO_BYTES - 8..]).get_u64_le();
        let mut bytes = Bytes::copy_from_slice(bytes);
        Self {
            format: bytes.get_u32_le(),
            node: NodeId(bytes.get_u32_le()),
            core: CoreId(bytes.get_u16_le().into()),
            minor: bytes.get_u16_le(),
            nodes: bytes.get_u32_le(),
            cluster: ClusterId(bytes.get_u64_le()),
            directory: DirectoryId(bytes.get_u64_le()),
            settings: bytes.get_u64_le(),
            incarnation: bytes.get_u64_le(),
            recovered_at: RecoveredAt(bytes.get_u64_le()),
            predecessor: last >> 1,
            standing: if last & 1 == 0 { Standing::New } else { Standing::Entitled },
        }
    }
}

impl Verdict {
    /// Encodes the verdict.
    #[must_use]
    pub fn encode(&self) -> [u8; VERDICT_BYTES] {
        let mut out = [0; VERDICT_BYTES];
        let refusal = match self {
            Self::Welcome(hello) => {
                out[4..].copy_from_slice(&hello.encode());
                return out;
            }
            Self::Rejected(refusal) => refusal,
        };
        let (reason, ours, theirs) = refusal.rejection.parts();
        out[..4].copy_from_slice(&reason.to_le_bytes());
        out[4..12].copy_from_slice(&ours.to_le_bytes());
        out[12..20].copy_from_slice(&theirs.to_le_bytes());
        out[20..24].copy_from_slice(&u32::from(refusal.standing == Standing::Entitled).to_le_bytes());
        if let Some(settings) = refusal.settings {
            settings.encode(&mut &mut out[24..]);
        }
        out
    }

    /// Decodes a verdict; `None` if the reason is unknown.
    #[must_use]
    pub fn decode(bytes: &[u8; VERDICT_BYTES]) -> Option<Self> {
        let mut rest = Bytes::copy_from_slice(bytes);
        let reason = rest.get_u32_le();
        if reason == 0 {
            let hello = rest.as_ref().try_into().expect("the rest has the size of a hello");
            return Some(Self::Welcome(Hello::decode(hello)));
        }
        let (ours, theirs) = (rest.get_u64_le(), rest.get_u64_le());
        let standing = if rest.get_u32_le() == 0 { Standing::New } else { Standing::Entitled };
        let rejection = Rejection::of_parts(reason, ours, theirs)?;
        let settings = if rejection.is_of_settings() { PeerSettings::decode(rest) } else { None };
        Some(Self::Rejected(Refusal { rejection, standing, settings }))
    }

    /// Adds the settings of this node to a refusal that is about settings.
    #[must_use]
    pub fn with_settings(self, settings: Option<PeerSettings>) -> Self {
        match self {
            Self::Rejected(refusal) if refusal.rejection.is_of_settings() => {
                Self::Rejected(Refusal { settings, ..refusal })
            }
            other => other,
        }
    }
}

impl Rejection {
    /// Whether the cause is a setting that must agree.
    fn is_of_settings(&self) -> bool {
        matches!(self, Self::Cluster { .. } | Self::Settings { .. })
    }

    fn parts(&self) -> (u32, u64, u64) {
        match *self {
            Self::Format { ours, theirs } => (1, u64::from(ours), u64::from(theirs)),
            Self::Cluster { ours, theirs } => (2, ours.0, theirs.0),
            Self::Settings { ours, theirs } => (3, ours, theirs),
            Self::Node { ours, theirs } => (4, u64::from(ours.0), u64::from(theirs.0)),
            Self::Directory { noted, theirs } => (5, noted.0, theirs.0),
            Self::Incarnation { newest, theirs } => (6, newest, theirs),
            Self::Recovery { newest, theirs } => (7, newest.0, theirs.0),
            Self::NoWitness { ours, theirs } => (8, ours.0, theirs.0),
            Self::Members { ours } => (9, ours, 0),
            Self::Instance { ours, theirs } => (10, ours, theirs),
        }
    }

    fn of_parts(reason: u32, ours: u64, theirs: u64) -> Option<Self> {
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        match reason {
            1 => Some(Self::Format { ours: narrow(ours), theirs: narrow(theirs) }),
            2 => Some(Self::Cluster { ours: ClusterId(ours), theirs: ClusterId(theirs) }),
            3 => Some(Self::Settings { ours, theirs }),
            4 => Some(Self::Node { ours: NodeId(narrow(ours)), theirs: NodeId(narrow(theirs)) }),
            5 => Some(Self::Directory { noted: DirectoryId(ours), theirs: DirectoryId(theirs) }),
            6 => Some(Self::Incarnation { newest: ours, theirs }),
            7 => Some(Self::Recovery { newest: RecoveredAt(ours), theirs: RecoveredAt(theirs) }),
            8 => Some(Self::NoWitness { ours: RecoveredAt(ours), theirs: DirectoryId(theirs) }),
            9 => Some(Self::Members { ours }),
            10 => Some(Self::Instance { ours, theirs }),
            _ => None,
        }
    }

    /// The rejection as a message, given names for the refusing and the refused node. Both ends of the link
    /// report the same values for the same node.
    #[must_use]
    pub fn text(&self, refuser: &str, refused: &str) -> String {
        match self {
            Self::Format { ours, theirs } => format_text((*ours, refuser), (*theirs, refused)),
            Self::Cluster { ours, theirs } => format!(
                "{refuser} belongs to cluster {:016x}, {refused} to {:016x}: --cluster-name, --peers and \
                 --shards must be the same on all nodes when they are first started, and if one is restored \
                 from a backup, all must be restored from that same file",
                ours.0, theirs.0
            ),
            Self::Settings { ours, theirs } => format!(
                "{refuser} has cluster settings with hash {ours:016x}, {refused} with {theirs:016x}: \
                 --election-timeout-ms, --heartbeat-ms, lease_reads, --shards and the number of --peers must \
                 be the same on all nodes"
            ),
            Self::Node { ours, theirs } => format!(
                "{refuser} is node {ours} and was asked by {refused}, which says that it is node {theirs}: \
                 check --id and --peers"
            ),
            Self::Directory { noted, theirs } => format!(
                "{refuser} knows {refused} with data directory {:016x}, but it came with {:016x}. The \
                 directory was replaced or wiped, so {refused} has forgotten its votes and acknowledged \
                 writes. If the old directory still exists, put it back. Otherwise recover {refused} \
                 (tuning/recovery/lost-node.md): it then copies all data from the other nodes, and \
                 neither votes nor acknowledges writes until that is safe. After that, the old directory \
                 must never be used again. Only if the cluster never held data, you can instead stop all \
                 nodes and delete all data directories",
                noted.0, theirs.0
            ),
            Self::Incarnation { newest, theirs } => format!(
                "{refuser} has recorded start {newest:x} of {refused}, and start {theirs:x} does not \
                 descend from it: \
                 an older copy of the data directory is in use, or two processes have a copy each. \
                 An older copy lacks votes and writes that {refused} has acknowledged: put the newest \
                 directory back. If that is lost or refused too, move the directory away and recover \
                 {refused} (tuning/recovery/lost-node.md)"
            ),
            Self::Recovery { newest, theirs } => format!(
                "{refuser} knows {refused} with a data directory that was recovered at {} (in milliseconds \
                 since 1970), it came with one that was recovered at {}: that one was given up. Put the \
                 newer one back. Where it is lost, too, or the clock of this machine was behind, recover \
                 {refused} with the right time, on an empty data directory if this one has voted \
                 (tuning/recovery/lost-node.md)",
                newest.0, theirs.0
            ),
            Self::NoWitness { ours: RecoveredAt::NEVER, .. } => format!(
                "{refused} has never voted, and too few founders remain to vouch that it had no other data \
                 directory before"
            ),
            Self::NoWitness { theirs, .. } => format!(
                "{refuser} was recovered itself: it does not remember whether {refused} had another data \
                 directory before {:016x}, which is new, and cannot vouch for it. Where too few others can, \
                 recover {refused} (tuning/recovery/lost-node.md): it then copies their data",
                theirs.0
            ),
            Self::Members { ours } => {
                format!(
                    "{refuser} has revision {ours} of the members: {refused} has another, or is no member"
                )
            }
            Self::Instance { .. } => format!(
                "{refuser} and {refused} belong to two clusters that were founded with the same settings, \
                 or restored from the same file: stop the leftover one. `kvctl status --all` shows the \
                 instance of each node"
            ),
        }
    }
}

/// Each side has its version and its name.
fn format_text((ours, refuser): (u32, &str), (theirs, refused): (u32, &str)) -> String {
    let oldest = u32::from(LINK_MINOR_MIN);
    if (oldest..ours).contains(&theirs) {
        return format!(
            "{refused} speaks link format {LINK_FORMAT}.{theirs}, but the upgrade of {refuser} to \
             {LINK_FORMAT}.{ours} is finalized: start {refused} with the new version"
        );
    }
    if theirs >= oldest || ours < oldest {
        return format!(
            "{refuser} speaks link format {ours}, {refused} speaks {theirs}: run one version on all nodes"
        );
    }
    format!(
        "{refused} speaks link format {LINK_FORMAT}.{theirs}, but {refuser} serves only beside distribKV \
         {OLDEST_RELEASE} ({LINK_FORMAT}.{LINK_MINOR_MIN}) or later. Upgrade all nodes to {OLDEST_RELEASE} \
         first (tuning/upgrade/older-releases.md); it also opens the data directory of {refuser}, unless \
         that is finalized. Or stop all older nodes, and then start them with the new version"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Cluster;

    #[test]
    fn verdicts_round_trip() {
        let hello = Hello {
            format: 1,
            minor: 9,
            predecessor: 6,
            node: NodeId(2),
            core: CoreId(3),
            nodes: 5,
            cluster: ClusterId(4),
            directory: DirectoryId(5),
            settings: 6,
            incarnation: 7,
            recovered_at: RecoveredAt(8),
            standing: Standing::Entitled,
        };
        let refused =
            |rejection, standing| Verdict::Rejected(Refusal { rejection, standing, settings: None });
        let verdicts = [
            Verdict::Welcome(hello),
            refused(
                Rejection::Directory { noted: DirectoryId(8), theirs: DirectoryId(9) },
                Standing::Entitled,
            ),
            refused(
                Rejection::NoWitness { ours: RecoveredAt(8), theirs: DirectoryId(9) },
                Standing::Entitled,
            ),
            refused(Rejection::Settings { ours: 8, theirs: 9 }, Standing::New),
            refused(Rejection::Cluster { ours: ClusterId(8), theirs: ClusterId(9) }, Standing::New),
            refused(Rejection::Incarnation { newest: 9, theirs: 8 }, Standing::New),
            refused(
                Rejection::Recovery { newest: RecoveredAt(9), theirs: RecoveredAt(8) },
                Standing::Entitled,
            ),
            refused(Rejection::Format { ours: 8, theirs: 9 }, Standing::New),
            refused(Rejection::Node { ours: NodeId(8), theirs: NodeId(9) }, Standing::Entitled),
        ];
        let settings = Some(PeerSettings::of(&Cluster::default()));
        for verdict in verdicts.into_iter().flat_map(|verdict| [verdict, verdict.with_settings(settings)]) {
            assert_eq!(Verdict::decode(&verdict.encode()), Some(verdict));
        }
    }

    #[test]
    fn both_ends_name_the_same_values_for_the_same_node() {
        let (mine, other) = (hello_with_settings(1), hello_with_settings(2));
        let rejection = mine.compare(&other, None).expect("the settings differ");
        let (at_refuser, at_refused) =
            (rejection.text("this node", "node 2"), rejection.text("node 1", "this node"));
        assert!(at_refuser.contains("this node has cluster settings with hash 0000000000000001"));
        assert!(at_refuser.contains("node 2 with 0000000000000002"));
        assert!(at_refused.contains("node 1 has cluster settings with hash 0000000000000001"));
        assert!(at_refused.contains("this node with 0000000000000002"));
    }

    #[test]
    fn a_node_older_than_the_previous_release_is_refused_before_its_settings() {
        let (mine, other) = (hello_with_settings(1), Hello { minor: 13, ..hello_with_settings(2) });
        let rejection = mine.compare(&other, None).expect("it is too old");
        assert_eq!(rejection, Rejection::Format { ours: LINK_MINOR.into(), theirs: 13 });
        let text = rejection.text("this node", "node 2");
        assert!(text.contains("format 1.13") && text.contains("Upgrade all nodes to 0.5.0 first"), "{text}");
        let stray = Hello { cluster: ClusterId(9), ..other };
        assert!(matches!(mine.compare(&stray, None), Some(Rejection::Cluster { .. })));
    }

    fn hello_with_settings(settings: u64) -> Hello {
        Hello {
            format: LINK_FORMAT,
            minor: LINK_MINOR,
            node: NodeId(u32::try_from(settings).expect("small")),
            core: CoreId(0),
            nodes: 3,
            cluster: ClusterId(4),
            directory: DirectoryId(5),
            settings,
            incarnation: 1,
            predecessor: 0,
            recovered_at: RecoveredAt::NEVER,
            standing: Standing::New,
        }
    }
}

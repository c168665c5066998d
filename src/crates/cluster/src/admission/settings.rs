//! The settings that must agree on all nodes, as a refusal carries them: the refused node compares them with
//! its own and names those that differ.
//!
//! ```text
//! 0        4      8         36                    38             40            44
//! ├ shards ┼ name ┼ peers … ┼ election_timeout_ms ┼ heartbeat_ms ┼ lease_reads ┤
//! ```
//!
//! The name and each address are hashes of 4 bytes; unused places for addresses are 0. Nodes of earlier
//! versions send zeros and ignore these bytes.
//!
//! Pure: settings and bytes in, values out.

use std::fmt::Display;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::Cluster;

/// The most addresses that are carried: the most nodes of a cluster.
const PEERS_MAX: usize = 7;

/// The cluster settings of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerSettings {
    shards: u32,
    name: u32,
    peers: [u32; PEERS_MAX],
    election_timeout_ms: u16,
    heartbeat_ms: u16,
    lease_reads: bool,
}

impl PeerSettings {
    /// The form in which a node sends its settings.
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let narrow = |millis: u64| u16::try_from(millis).unwrap_or(u16::MAX);
        let mut peers = [0; PEERS_MAX];
        for (place, peer) in peers.iter_mut().zip(&cluster.peers) {
            *place = hash(peer);
        }
        Self {
            shards: cluster.shards,
            name: hash(&cluster.name),
            peers,
            election_timeout_ms: narrow(cluster.election_timeout_ms),
            heartbeat_ms: narrow(cluster.heartbeat_ms),
            lease_reads: cluster.lease_reads,
        }
    }

    /// The same settings without read leases.
    #[doc(hidden)]
    #[must_use]
    pub fn without_lease_reads(self) -> Self {
        Self { lease_reads: false, ..self }
    }

    /// Appends the encoded settings to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u32_le(self.shards);
        out.put_u32_le(self.name);
        for peer in &self.peers {
            out.put_u32_le(*peer);
        }
        out.put_u16_le(self.election_timeout_ms);
        out.put_u16_le(self.heartbeat_ms);
        out.put_u32_le(self.lease_reads.into());
    }

    /// Reads encoded settings. `None`: the sender has left them out.
    ///
    /// # Panics
    /// There are fewer than 44 bytes.
    #[must_use]
    pub fn decode(mut bytes: impl Buf) -> Option<Self> {
        let (shards, name) = (bytes.get_u32_le(), bytes.get_u32_le());
        let settings = Self {
            shards,
            name,
            peers: std::array::from_fn(|_| bytes.get_u32_le()),
            election_timeout_ms: bytes.get_u16_le(),
            heartbeat_ms: bytes.get_u16_le(),
            lease_reads: bytes.get_u32_le() != 0,
        };
        // Every cluster has a shard.
        (shards != 0).then_some(settings)
    }

    /// Names the differing settings among those that the cluster id is made of, with both values as far as
    /// they are known. `own` are the settings of this node, `other` is the name of the node that sent these.
    #[must_use]
    pub fn cluster_differences(&self, own: &Cluster, other: &str) -> Vec<String> {
        let ours = Self::of(own);
        let name = (self.name != ours.name)
            .then(|| format!("--cluster-name is {:?} here and another one on {other}", own.name));
        let shards = difference("--shards", ours.shards, self.shards, other);
        name.into_iter().chain(self.peers_difference(own, other)).chain(shards).collect()
    }

    /// Names the differing settings among the others.
    #[must_use]
    pub fn other_differences(&self, own: &Cluster, other: &str) -> Vec<String> {
        let ours = Self::of(own);
        let found = [
            difference("--election-timeout-ms", ours.election_timeout_ms, self.election_timeout_ms, other),
            difference("--heartbeat-ms", ours.heartbeat_ms, self.heartbeat_ms, other),
            difference("lease_reads", ours.lease_reads, self.lease_reads, other),
        ];
        found.into_iter().flatten().collect()
    }

    fn peers_difference(&self, own: &Cluster, other: &str) -> Option<String> {
        let ours = Self::of(own).peers;
        if ours == self.peers {
            return None;
        }
        let count = |peers: &[u32]| peers.iter().filter(|peer| **peer != 0).count();
        let sorted = |mut peers: [u32; PEERS_MAX]| {
            peers.sort_unstable();
            peers
        };
        let (here, there) = (count(&ours), count(&self.peers));
        Some(if here != there {
            format!("--peers has {here} addresses here and {there} on {other}")
        } else if sorted(ours) == sorted(self.peers) {
            format!("--peers has another order on {other}")
        } else {
            let differing = (0..here).filter(|at| ours[*at] != self.peers[*at]);
            let named: Vec<&str> = differing.map(|at| own.peers[at].as_str()).collect();
            format!("--peers has {} here and another address in its place on {other}", named.join(" and "))
        })
    }
}

fn difference<T: Display + PartialEq>(setting: &str, here: T, there: T, other: &str) -> Option<String> {
    (here != there).then(|| format!("{setting} is {here} here and {there} on {other}"))
}

/// A hash that is the same in every version, and never 0.
fn hash(text: &str) -> u32 {
    let bytes = xxh3_64(text.as_bytes()).to_le_bytes();
    u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(peers: &[&str]) -> Cluster {
        Cluster { peers: peers.iter().map(ToString::to_string).collect(), ..Cluster::default() }
    }

    #[test]
    fn settings_are_decoded_as_they_were_encoded() {
        let settings = PeerSettings::of(&Cluster { lease_reads: true, ..cluster(&["a:1", "b:2"]) });
        let mut bytes = Vec::new();
        settings.encode(&mut bytes);
        assert_eq!(bytes.len(), 44);
        assert_eq!(PeerSettings::decode(&bytes[..]), Some(settings));
        assert_eq!(PeerSettings::decode(&[0; 44][..]), None, "left out");
    }

    #[test]
    fn the_settings_that_differ_are_named_and_no_others() {
        let own = cluster(&["a:1", "b:2", "c:3"]);
        let of_other = |other: Cluster| {
            let other = PeerSettings::of(&other);
            [other.cluster_differences(&own, "node 2"), other.other_differences(&own, "node 2")].concat()
        };
        assert_eq!(of_other(own.clone()), [""; 0]);
        for (other, expected) in [
            (cluster(&["a:1", "b:2"]), "--peers has 3 addresses here and 2 on node 2"),
            (cluster(&["a:1", "c:3", "b:2"]), "--peers has another order on node 2"),
            (
                cluster(&["a:1", "b:2", "d:3"]),
                "--peers has c:3 here and another address in its place on node 2",
            ),
            (
                Cluster { name: "x".into(), ..own.clone() },
                "--cluster-name is \"default\" here and another one on node 2",
            ),
            (Cluster { shards: 16, ..own.clone() }, "--shards is 8 here and 16 on node 2"),
            (Cluster { heartbeat_ms: 50, ..own.clone() }, "--heartbeat-ms is 100 here and 50 on node 2"),
            (Cluster { lease_reads: true, ..own.clone() }, "lease_reads is false here and true on node 2"),
        ] {
            assert_eq!(of_other(other), [expected]);
        }
    }
}

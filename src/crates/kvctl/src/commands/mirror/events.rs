//! Turns the watch of a source into the commands that replay its revisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv_archive::events::take_change;
use distribkv_archive::follow::received::{Overlap, Received};
use distribkv_archive::follow::{Round, Stream};
use distribkv_base::codec::Reader;
use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{KEY_BYTES_MAX, KeyValue, LeaseId, Step};

use super::fault::MirrorFault;
use super::pair::Pair;
use super::source::version_of;

/// One command is in flight, and other keyspaces wait behind its bytes. A larger revision is sent alone.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The changes of the mirror's newest revision that are compared with its keys.
const COMPARED_KEYS_MAX: usize = 64;
/// The time for which the TTL of a lease is known. Its id may be granted again with another one.
const TTL_AGE_MAX: Duration = Duration::from_secs(5);
/// The TTL of a lease that has ended before its lookup. The deletes of its keys follow.
const ENDED_TTL: u64 = 60;

pub struct Events<'a> {
    pair: &'a Pair<'a>,
    pub stream: Stream,
    /// The mirror has this revision already.
    first: Revision,
    ttls: BTreeMap<LeaseId, u64>,
    ttls_read_at: Instant,
}

impl<'a> Events<'a> {
    /// Watches from the mirror's newest revision, so that the mirror can compare its changes. etcd also
    /// omits the deletes of a compacted revision, which must not be one that the mirror needs.
    pub async fn open(pair: &'a Pair<'a>, newest: Revision) -> Result<Self, MirrorFault> {
        let is_base = match &pair.source.remote {
            Some(remote) => remote.summary().await?.mirror.base == newest,
            None => false,
        };
        let start = if is_base { newest.next() } else { newest };
        let opened = Stream::open(&pair.source.keyspace, start.0, Received::from(newest.0, Overlap::Wanted));
        let mut stream = opened.await.map_err(MirrorFault::Source)?;
        stream.round_bytes_max = BATCH_BYTES_MAX * 3 / 4;
        Ok(Self { pair, stream, first: newest, ttls: BTreeMap::new(), ttls_read_at: Instant::now() })
    }

    /// Waits a moment for revisions. Returns their commands, each with its last revision.
    pub async fn next(&mut self) -> Result<(Round, Vec<(Revision, Step)>), MirrorFault> {
        let source = &self.pair.source;
        let round = self.stream.read(|cluster_id| source.check_id(cluster_id)).await?;
        let Some(revisions) = self.stream.received.take() else { return Ok((round, Vec::new())) };
        let written_ms = self.pair.target.now_ms();
        self.look_up(&revisions.leases).await?;
        let mut steps = Vec::new();
        for changes in batches(decode(revisions.changes.into()), self.first) {
            let ids: BTreeSet<_> =
                changes.iter().map(|kv| kv.lease).filter(|id| *id != LeaseId::NONE).collect();
            let leases = ids.into_iter().map(|id| (id, *self.ttls.get(&id).unwrap_or(&ENDED_TTL))).collect();
            let last = changes.last().map_or(self.first, |kv| kv.mod_revision);
            steps.push((last, Step::Replay { changes, leases, written_ms }));
        }
        Ok((round, steps))
    }

    async fn look_up(&mut self, leases: &BTreeSet<i64>) -> Result<(), MirrorFault> {
        if self.ttls_read_at.elapsed() > TTL_AGE_MAX {
            (self.ttls, self.ttls_read_at) = (BTreeMap::new(), Instant::now());
        }
        let unknown = leases.iter().map(|id| LeaseId(*id)).filter(|id| !self.ttls.contains_key(id)).collect();
        self.ttls.extend(self.pair.source.ttls(unknown).await?);
        Ok(())
    }
}

fn decode(changes: Bytes) -> Vec<KeyValue> {
    let (length, mut reader, mut decoded) = (changes.len(), Reader::new(changes), Vec::new());
    while reader.remaining() > 0 {
        let change = take_change(&mut reader, length).expect("this process has encoded it");
        let kv = version_of(change.kv);
        let deleted =
            || KeyValue { key: kv.key.clone(), mod_revision: kv.mod_revision, ..KeyValue::default() };
        decoded.push(if change.is_delete { deleted() } else { kv });
    }
    decoded
}

/// Selects some changes of a revision that the mirror has already, for a comparison. The selection fits the
/// target's limits, although a loaded revision may exceed them.
fn comparable(changes: Vec<KeyValue>) -> Vec<KeyValue> {
    let mut selected = Vec::new();
    let mut seen = BTreeSet::new();
    let mut bytes = 0;
    for kv in changes.into_iter().rev() {
        let is_last_change = seen.insert(kv.key.clone());
        let deletes_long_key = kv.version == 0 && kv.key.len() > KEY_BYTES_MAX;
        let fits = selected.is_empty() || bytes + kv.weight() <= BATCH_BYTES_MAX;
        if is_last_change && !deletes_long_key && fits {
            bytes += kv.weight();
            selected.push(kv);
        }
        if selected.len() == COMPARED_KEYS_MAX {
            break;
        }
    }
    selected
}

/// Divides changes between revisions. The mirror has the revision `first` already.
fn batches(mut changes: Vec<KeyValue>, first: Revision) -> Vec<Vec<KeyValue>> {
    let later = changes.split_off(changes.partition_point(|kv| kv.mod_revision <= first));
    let compared = comparable(changes);
    let mut bytes: usize = compared.iter().map(KeyValue::weight).sum();
    let mut batches = vec![compared];
    for revision in later.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
        let size: usize = revision.iter().map(KeyValue::weight).sum();
        if bytes + size > BATCH_BYTES_MAX {
            batches.push(Vec::new());
            bytes = 0;
        }
        bytes += size;
        batches.last_mut().expect("it starts with one").extend_from_slice(revision);
    }
    batches.retain(|batch| !batch.is_empty());
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_whole_revisions_and_only_the_last_changes_of_the_first() {
        let change = |(revision, key, version, kib): (u64, &'static str, u64, usize)| KeyValue {
            key: key.into(),
            value: vec![0; kib << 10].into(),
            mod_revision: Revision(revision),
            version,
            ..KeyValue::default()
        };
        let changes = [
            (4, "a", 1, 0),
            (4, "a", 2, 0),
            (5, "b", 1, 1),
            (6, "c", 1, 800),
            (6, "d", 1, 800),
            (7, "e", 1, 1),
        ];
        let batches = batches(changes.map(change).into(), Revision(4));
        let fields = |batch: &Vec<KeyValue>| batch.iter().map(|kv| (kv.mod_revision.0, kv.version)).collect();
        let found: Vec<Vec<_>> = batches.iter().map(fields).collect();
        assert_eq!(found, [vec![(4, 2), (5, 1)], vec![(6, 1), (6, 1)], vec![(7, 1)]]);
    }

    #[test]
    fn a_comparison_fits_the_limits_of_the_target() {
        let change = |key_bytes: usize, version: u64, kib: usize| KeyValue {
            key: vec![7; key_bytes].into(),
            value: vec![0; kib << 10].into(),
            version,
            ..KeyValue::default()
        };
        let key_lengths = |changes| comparable(changes).iter().map(|kv| kv.key.len()).collect::<Vec<_>>();
        let long = KEY_BYTES_MAX + 1;
        assert_eq!(key_lengths(vec![change(1, 0, 0), change(long, 1, 0), change(long, 0, 0)]), [1]);
        assert_eq!(key_lengths(vec![change(3, 1, 0), change(1, 1, 2800), change(2, 1, 400)]), [2, 3]);
        assert_eq!(key_lengths(vec![change(1, 1, 400), change(2, 1, 2800)]), [2]);
    }
}

//! Refuses a survivor that lacks a shard. With placement, a node that was never damaged may have an empty or
//! outdated copy, which would otherwise be restored as if it were the shard.
//!
//! A copy counts if the newest catalog wants it, its mark names the same arrival, and it has a vote.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_shard::members::Catalog;

use super::error::RestoreError;
use super::report::Loss;
use super::survivor::{ShardSource, Survivor};

/// Why a copy does not count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lack {
    NotHeld,
    Leaving,
    Incomplete,
    Damaged,
    Unknown,
}

impl Lack {
    fn text(self) -> &'static str {
        match self {
            Self::NotHeld => "held by other nodes",
            Self::Leaving => "moving to another node",
            Self::Incomplete => "not completely copied",
            Self::Damaged => "the log is damaged; --skip-damaged accepts the loss",
            Self::Unknown => "moved, and the list of holders is lost or outdated",
        }
    }
}

/// `catalog` is the newest one of the survivor, if any can be read.
pub(super) fn check_shards(
    survivor: &Survivor,
    catalog: Option<&Catalog>,
    skip_damaged: bool,
) -> Result<(), RestoreError> {
    let mut lacking: BTreeMap<Lack, Vec<String>> = BTreeMap::new();
    for (&shard, source) in survivor.shards.range(..ShardId(survivor.identity.shards)) {
        match lack_of(shard, source, survivor.identity.node, catalog) {
            None => {}
            Some(Lack::Damaged) if skip_damaged => {}
            Some(lack) => lacking.entry(lack).or_default().push(shard.to_string()),
        }
    }
    if lacking.is_empty() {
        return Ok(());
    }
    let describe = |(lack, shards): (Lack, Vec<String>)| {
        let noun = if shards.len() == 1 { "shard" } else { "shards" };
        format!("{noun} {} ({})", shards.join(", "), lack.text())
    };
    let list = lacking.into_iter().map(describe).collect::<Vec<_>>().join(" and ");
    let text = format!("it lacks {list}. Use a node that holds all shards, a backup or an archive");
    Err(RestoreError::Read(std::io::Error::other(text)))
}

fn lack_of(shard: ShardId, source: &ShardSource, node: NodeId, catalog: Option<&Catalog>) -> Option<Lack> {
    let mark = source.lane.as_ref().map(|lane| lane.marks.revision_of(shard));
    let Some(catalog) = catalog.filter(|it| it.placement().is_some()) else {
        return mark.is_some_and(|revision| revision > 0).then_some(Lack::Unknown);
    };
    let row = catalog.row(shard);
    let Some(holder) = row.holder(node) else { return Some(Lack::NotHeld) };
    if !row.wants(node) {
        return Some(Lack::Leaving);
    }
    match mark {
        Some(revision) if revision > holder.since => Some(Lack::Unknown),
        Some(revision) if revision < holder.since => Some(Lack::Incomplete),
        Some(_) if !source.losses.contains(&Loss::UnknownEnd) => None,
        _ if row.arriving().any(|other| other == node) => Some(Lack::Incomplete),
        _ if source.lane.as_ref().is_some_and(|lane| lane.damages.is_empty()) => Some(Lack::Incomplete),
        _ => Some(Lack::Damaged),
    }
}

//! Applies [`CopyRules`] to the survivors: takes an intact copy of each group, or explains what is lacking.

use std::collections::BTreeMap;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::{CopyChoice, CopyRole, CopyRules, Lack, ReplicaCopy};
use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;
use distribkv_state::machine::Kind;

use super::error::RestoreError;
use super::progress::WorkCounter;
use super::report::Loss;
use super::survivor::{FoundCopy, Scan, ShardSource, VerifiedCopy};

/// The copies of one group.
pub(super) struct Candidates<'a> {
    group: ShardId,
    rules: CopyRules<'a>,
    copies: &'a [FoundCopy],
    /// The positions of the allowed ones, newest first. Never empty.
    ranked: Vec<usize>,
}

pub(super) fn refusal(text: String) -> RestoreError {
    RestoreError::Read(std::io::Error::other(text))
}

/// The candidates of all groups. The error names each group that has none.
pub(super) fn rank<'a>(
    scan: &'a Scan,
    rules: CopyRules<'a>,
) -> Result<BTreeMap<ShardId, Candidates<'a>>, RestoreError> {
    let CopyChoice { ranked, lacking } = choose(scan, rules);
    if lacking.is_empty() {
        let candidates =
            |(group, ranked)| (group, Candidates { group, rules, copies: &scan.groups[&group], ranked });
        return Ok(ranked.into_iter().map(candidates).collect());
    }
    let mut parts = Vec::new();
    for (lack, groups) in &lacking {
        let reason = match lack {
            Lack::NotHeld => "held by other nodes",
            Lack::Incomplete => "not completely copied",
            Lack::Damaged => "the log is damaged or incomplete",
            Lack::Outdated => {
                "only a former or dead holder's copy, which `kvserver restore --allow-outdated-shards` \
                 accepts"
            }
        };
        let (shards, shared) = groups.split_at(groups.partition_point(|group| group.0 < rules.shards));
        let mut names: Vec<_> = shards.iter().map(ToString::to_string).collect();
        if let Some(first) = names.first_mut() {
            first.insert_str(0, if shards.len() == 1 { "shard " } else { "shards " });
        }
        names.extend(shared.iter().map(|group| name_of(*group, rules)));
        parts.push(format!("{} ({reason})", names.join(", ")));
    }
    let text = format!("it lacks {}", parts.join(" and "));
    if lacking.keys().eq([&Lack::Damaged]) {
        return Err(RestoreError::Damaged(text));
    }
    Err(refusal(format!(
        "{text}. Run `kvserver restore` with one --from-data-dir for each surviving node, or use a backup or \
         an archive"
    )))
}

fn choose(scan: &Scan, rules: CopyRules<'_>) -> CopyChoice {
    let summaries = |copies: &[FoundCopy]| copies.iter().map(|it| it.summary).collect();
    rules.choose(&scan.groups.iter().map(|(group, copies)| (*group, summaries(copies))).collect())
}

fn name_of(group: ShardId, rules: CopyRules<'_>) -> String {
    if group.0 < rules.shards {
        return format!("shard {group}");
    }
    if let Ok(kind) = GroupKind::find(group, rules.shards) {
        return format!("{kind} group");
    }
    let created = rules.catalog.and_then(|it| it.keyspaces().groups().find(|(_, it)| it.id() == group));
    format!("keyspace {}", created.map_or("unknown", |(keyspace, _)| &keyspace.name))
}

impl<'a> Candidates<'a> {
    /// Those of one group, if it has any.
    pub(super) fn of(scan: &'a Scan, group: ShardId, rules: CopyRules<'a>) -> Option<Self> {
        let ranked = choose(scan, rules).ranked.remove(&group)?;
        Some(Self { group, rules, copies: &scan.groups[&group], ranked })
    }

    /// Takes the newest copy. If its tables are damaged, the newest complete and intact one replaces it.
    /// The taken copy counts as outdated if any other one, allowed or not, has a later committed entry.
    pub(super) async fn take<E: Env>(
        &self,
        env: &E,
        counter: &WorkCounter<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<(NodeId, ShardSource), RestoreError> {
        let mut verify = async |copy: &FoundCopy| {
            let verified =
                copy.verify(env, Kind::of(self.group, self.rules.shards), self.group, counter).await?;
            // The scan has reported a lost lane.
            if verified.source.lane.is_some() {
                warnings.extend(verified.damage.clone());
            }
            Ok::<_, RestoreError>((copy.summary, verified))
        };
        let mut taken = verify(&self.copies[self.ranked[0]]).await?;
        for copy in self.ranked[1..].iter().map(|at| &self.copies[*at]) {
            if !taken.1.is_lossy || !self.is_complete(&copy.summary) {
                continue;
            }
            let other = verify(copy).await?;
            if !other.1.is_lossy {
                taken = other;
            }
        }
        let (summary, VerifiedCopy { mut source, damage, is_lossy }) = taken;
        if is_lossy && !self.rules.allows_damaged {
            return Err(RestoreError::Damaged(damage.unwrap_or_default()));
        }
        if !self.rules.allows_outdated
            && let Some(newer) = self.furthest_ahead_of(&summary)
        {
            return Err(self.older_copy_refusal(newer, &summary));
        }
        if source.lane.is_some() && !self.is_complete(&summary) {
            source.losses.push(Loss::UnknownEnd);
        }
        warnings.extend(self.warnings(&summary));
        Ok((summary.node, source))
    }

    /// A node can have two directories: its old disk, and the one that it has recovered.
    fn furthest_ahead_of(&self, taken: &ReplicaCopy) -> Option<&FoundCopy> {
        let is_other = |it: &ReplicaCopy| (it.node, it.directory) != (taken.node, taken.directory);
        let others = self.copies.iter().filter(|it| is_other(&it.summary));
        others.filter(|it| it.has_committed_after(self.group, taken.end)).max_by_key(|it| it.last_index())
    }

    fn older_copy_refusal(&self, newer: &FoundCopy, older: &ReplicaCopy) -> RestoreError {
        let (state, choice) = match self.rules.lack_of(self.group, &newer.summary) {
            Some(Lack::Outdated) if newer.summary.end > older.end => {
                ("has a former or dead holder's copy", "takes the newer one")
            }
            _ => ("is damaged or incomplete", "accepts the loss"),
        };
        refusal(format!(
            "{} {state} on node {}, where it reaches entry {}. The copy of node {} ends at entry {}, and \
             lacks committed entries: `kvserver restore --allow-outdated-shards` {choice}",
            name_of(self.group, self.rules),
            newer.summary.node,
            newer.last_index(),
            older.node,
            older.end.1
        ))
    }

    /// Without placement, a replica lacks its vote only while it joins or recovers.
    fn is_complete(&self, copy: &ReplicaCopy) -> bool {
        let is_placed = self.rules.catalog.is_some_and(|it| it.placement().is_some());
        let lack = self.rules.lack_of(self.group, copy);
        copy.role == CopyRole::Voter || (is_placed && matches!(lack, None | Some(Lack::Outdated)))
    }

    fn warnings(&self, taken: &ReplicaCopy) -> Vec<String> {
        let start = format!("{} is taken from node {}", name_of(self.group, self.rules), taken.node);
        let mut warnings = Vec::new();
        if self.rules.lack_of(self.group, taken) == Some(Lack::Outdated) {
            warnings.push(format!(
                "{start}, a former or dead holder: it lacks any writes since its failure or move"
            ));
        }
        let longer = self.copies.iter().filter(|it| it.summary.end > taken.end);
        if let Some(newer) = longer.chain(self.furthest_ahead_of(taken)).max_by_key(|it| it.last_index()) {
            let reason = match self.rules.lack_of(self.group, &newer.summary) {
                Some(Lack::Outdated) if !self.rules.allows_outdated => "needs --allow-outdated-shards",
                _ => "is damaged or incomplete",
            };
            let (node, index) = (newer.summary.node, newer.last_index());
            warnings.push(format!("{start}. The newer copy of node {node}, up to entry {index}, {reason}"));
        }
        if self.is_complete(taken) && !self.copies.iter().any(|it| it.summary.role == CopyRole::Voter) {
            warnings.push(format!("{start}, which had no vote in it, and may not have caught up"));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::planted::Planted;

    use super::*;
    use crate::host::restore::survivor::tests::damaged_copy;

    #[test]
    fn the_warning_names_the_highest_entry_of_any_newer_copy() {
        let rules = CopyRules {
            catalog: None,
            shards: 1,
            allows_outdated: true,
            allows_damaged: false,
            planted: Planted::NONE,
        };
        for (commit, expected) in [(20, "node 3, up to entry 20"), (12, "node 2, up to entry 15")] {
            let mut copies =
                [damaged_copy((1, 10), 10), damaged_copy((1, 15), 10), damaged_copy((1, 5), commit)];
            (1..).zip(&mut copies).for_each(|(id, copy)| copy.summary.node = NodeId(id));
            let candidates = Candidates { group: ShardId(0), rules, copies: &copies, ranked: vec![0] };
            let warnings = candidates.warnings(&copies[0].summary);
            assert!(warnings[0].contains(expected), "{warnings:?}");
        }
    }
}

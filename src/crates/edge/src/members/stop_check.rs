//! Asks the leaders of all groups whether some members may stop.
//!
//! A leader notices a failed replica only after an election timeout, and a stalled disk only by a write. So
//! the check wakes all groups, writes an entry that every member gets, and waits for that time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_cluster::members::placement::{Shortfall, Stop, Verdicts};
use distribkv_cluster::members::{Catalog, GroupReport};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Request};
use distribkv_state::kv::{Command, Previous, Write};

use super::catalog_store::{CatalogStore, MemberError, REPORTS_AT_ONCE};
use crate::keyspace::Store;

/// It never exists.
const PROBE_KEY: &str = "members/probe";
/// The rounds for a group that fails, within an election timeout. A busy follower is not always caught up.
const ROUNDS_MAX: u32 = 4;

/// The groups that would lose their quorum. `None`: the group has no leader even now.
pub type Risks = BTreeMap<ShardId, Option<Shortfall>>;

/// One check.
pub struct StopCheck<'a, E, S> {
    pub env: &'a E,
    pub store: &'a S,
    pub election: Duration,
    pub deadline: Instant,
}

impl<E: Env, S: Store> StopCheck<'_, E, S> {
    /// Returns the risks, and the catalog that names their groups.
    pub async fn run(&self, members: &BTreeSet<NodeId>) -> Result<(Risks, Arc<Catalog>), MemberError> {
        let (catalogs, system) =
            (CatalogStore::new(self.env, self.store, self.deadline), self.store.identity().system_group());
        let write =
            Write::Delete { key: PROBE_KEY.into(), if_mod_revision: None, return_previous: Previous::Omit };
        self.store.call(system, Request::Command(Command::Write { id: None, write }), self.deadline).await?;
        let mut catalog = catalogs.current().await?;
        self.reports(&groups_of(&catalog)).await;
        self.env.sleep(self.election).await;
        // A group that has passed keeps its report, and the revision of the voters that it should have.
        let (mut risks, mut passed) = (Risks::new(), BTreeMap::<ShardId, (GroupReport, u64)>::new());
        for round in 1..=ROUNDS_MAX {
            let mut open = groups_of(&catalog);
            open.retain(|group| !passed.contains_key(group) || *group == system);
            let mut reports = self.reports(&open).await;
            catalog = catalogs.current().await?;
            // A move that has begun meanwhile may give a stopping member a vote.
            for (group, (report, _)) in
                passed.extract_if(.., |group, it| catalog.target_of(*group).revision != it.1)
            {
                reports.entry(group).or_insert(report);
            }
            let announced = self.store.announced();
            let verdicts = Verdicts::new(&catalog, &announced);
            let stored =
                reports.get(&system).map(|it| it.votes.as_ref().map_or(&it.ready, |votes| &votes.fit));
            // The entry has shown only one lane of each member.
            let writing = stored.into_iter().flatten().filter(|it| verdicts.of_member(**it).is_none());
            let (writing, links) = (&Vec::from_iter(writing.copied()), &verdicts.links);
            let stop = Stop { catalog: &catalog, members, writing, links, planted: self.store.planted() };
            risks.clear();
            for group in groups_of(&catalog) {
                let is_affected = members.iter().any(|it| catalog.row(group).holder(*it).is_some());
                let outcome = reports.get(&group).map(|report| stop.check(group, report));
                if let (Some(Ok(())), Some(report)) = (&outcome, reports.remove(&group)) {
                    passed.insert(group, (report, catalog.target_of(group).revision));
                } else if is_affected && !passed.contains_key(&group) {
                    risks.insert(group, outcome.and_then(Result::err));
                }
            }
            if risks.is_empty() || round == ROUNDS_MAX {
                break;
            }
            self.env.sleep(self.election / ROUNDS_MAX).await;
        }
        Ok((risks, catalog))
    }

    /// The reports of the leaders that answer.
    async fn reports(&self, groups: &[ShardId]) -> BTreeMap<ShardId, GroupReport> {
        let mut reports = BTreeMap::new();
        let led: Vec<_> = groups.iter().filter(|it| self.store.leader(**it).is_serving).collect();
        for some in led.chunks(REPORTS_AT_ONCE) {
            let due = self.deadline.min(self.env.now() + self.election);
            let asked: Vec<_> = some.iter().map(|it| self.store.call(**it, Request::Members, due)).collect();
            for (group, answering) in some.iter().zip(asked) {
                if let Ok(Body::Members(report)) = answering.await.map(|answered| answered.body) {
                    reports.insert(**group, report);
                }
            }
        }
        reports
    }
}

fn groups_of(catalog: &Catalog) -> Vec<ShardId> {
    let all: BTreeSet<_> =
        (0..catalog.founding.shards).map(ShardId).chain(catalog.groups_on_all_nodes()).collect();
    all.into_iter().collect()
}

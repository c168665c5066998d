//! Clusters in which only some nodes hold each shard. They are elastic clusters, whose nodes take turns in
//! three zones.

use std::collections::BTreeSet;

use distribkv::wire::v1;

use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS, SHARDS, WAIT_MAX};

mod backup;
mod commands;
mod cut_links;
mod drill;
mod failing_disks;
mod guarded;
mod healing;
mod local;
mod log_drill;
mod metrics;
mod non_voters;
mod plain_calls;
mod spread;
mod survivors;
mod upgrade;
mod zones;

/// Nodes 1 and 4 are in zone `a`, 2 and 5 in `b`, 3 and 6 in `c`.
fn zone_of(id: u32) -> &'static str {
    ["a", "b", "c"][(id as usize - 1) % 3]
}

impl Cluster {
    /// Stopped founders with zones and these flags.
    fn new_zoned(founders: u32, flags: &[&str]) -> Self {
        let mut cluster = Self::new_elastic(founders, flags);
        (1..=founders).for_each(|id| cluster.give_zone(id));
        cluster
    }

    /// Running founders with zones, a short election timeout, and three replicas of each shard.
    async fn placed(founders: u32) -> Self {
        let mut cluster = Self::new_zoned(founders, &QUICK_FLAGS);
        cluster.start_all().await;
        cluster.place("3").await;
        cluster
    }

    /// Sets `--zone` for the later starts of a node.
    fn give_zone(&mut self, id: u32) {
        self.node_mut(id).flags.extend([" --zone ", zone_of(id)]);
    }

    /// Sets the number of replicas, and waits for the moves.
    async fn place(&self, replicas: &str) {
        self.set_replicas(replicas).await;
        self.settle().await;
    }

    async fn set_replicas(&self, replicas: &str) {
        // A new cluster refuses until it is finalized, and its nodes have announced their zones.
        let line = format!("placement set --replicas {replicas}");
        wait_until(&line, async || observe(self.kvctl(&line).await, |exit| exit.code == Some(0))).await;
    }

    /// Adds the next node in its zone, and returns its id when it is a full member. It gets its shards with
    /// [`Self::settle`], or after 30 s.
    async fn join(&mut self) -> u32 {
        let id = self.prepare();
        self.give_zone(id);
        self.kvctl(&format!("member add n{id} --peer-urls {}", self.address(id))).await.assert_prints(&[]);
        self.start_ready(&[id]).await;
        let is_full = |members: &Vec<String>| members.contains(&format!("{id} voter"));
        wait_until("the node is promoted", async || observe(self.members("").await, is_full)).await;
        id
    }

    /// Resumes the moves, and waits until they have ended.
    async fn wait_for_moves(&self) {
        self.kvctl("placement resume").await.assert_prints(&[]);
        let mut waiting = self.start_kvctl("placement --wait");
        let has_exited = async || observe(waiting.output(), |_| waiting.has_exited());
        WAIT.within(4 * WAIT_MAX).until("the moves end", has_exited).await;
        waiting.wait_for_exit().await.assert_prints(&[]);
    }

    /// Like [`Self::wait_for_moves`], and waits until each running node has exactly its replicas.
    async fn settle(&self) {
        self.wait_for_moves().await;
        let running = self.running();
        for id in running.iter().copied() {
            wait_until(&format!("node {id} has its replicas"), async || {
                let (holders, first) = (self.holders(id).await, self.holders(running[0]).await);
                let listed = (0..SHARDS).filter(|shard| holders[*shard as usize].contains(&id)).collect();
                observe(self.local_shards(id).await, |local| *local == listed && holders == first)
            })
            .await;
        }
    }

    /// Like [`Self::settle`], but transfers each leadership to its preferred node, which must run. Balancing
    /// would do that only 30 s after an election. Also waits until each node has stored the catalog.
    async fn settle_with_transfers(&self) {
        self.kvctl("placement resume").await.assert_prints(&[]);
        let clerk = healing::clerk_of(self);
        let transfer = async || {
            let placed = healing::view(&clerk).await;
            let mut is_settled = placed.settled;
            for (shard, row) in (0..).zip(&placed.shards) {
                let to = row.holders[0];
                if placed.moves.is_empty() && row.leader != to {
                    is_settled = false;
                    // The next probe shows the result.
                    let request = v1::TransferLeadershipRequest { shard, to };
                    _ = self.node(to).maintenance().transfer_leadership(request).await;
                }
            }
            observe(placed, |_| is_settled)
        };
        let placed = WAIT.within(4 * WAIT_MAX).until("the preferred nodes lead", transfer).await;
        for id in self.running() {
            wait_until(&format!("node {id} has the catalog"), async || {
                let own = clerk.members().placement_at(self.address(id)).await;
                observe(own, |own| own.as_ref().is_ok_and(|it| it.revision >= placed.revision))
            })
            .await
            .expect("it was observed");
        }
        self.settle().await;
    }

    /// The ids of the nodes that were started, and not stopped.
    fn running(&self) -> Vec<u32> {
        self.nodes.iter().filter(|node| node.process.is_some()).map(|node| node.id).collect()
    }

    /// The holders of each shard, as one node lists them for clients.
    async fn holders(&self, as_known_to: u32) -> Vec<BTreeSet<u32>> {
        let answer = self.node(as_known_to).cluster().shards(v1::ShardsRequest {}).await;
        let shards = answer.expect("the node answers").into_inner().shards;
        shards.into_iter().map(|shard| shard.voters.into_iter().collect()).collect()
    }

    /// The native shards of which a node runs a replica.
    async fn local_shards(&self, id: u32) -> BTreeSet<u32> {
        let status = self.node(id).cluster().status(v1::StatusRequest {}).await.expect("the node answers");
        status.into_inner().replicas.iter().map(|replica| replica.shard).collect()
    }
}

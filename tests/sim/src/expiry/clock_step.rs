//! Finds the moment at which a write races with the leader's list of keys to free.
//!
//! The leader lists expired keys at the first tick after it has applied a step of the shard's clock. A write
//! that is proposed but not applied then precedes the list. Random times rarely hit that millisecond.

use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::Env as _;
use distribkv_shard::{ReplicaStatus, Role};

use crate::cluster::{Cluster, EdgeCore};
use crate::executor::{Process, WorldHandle};

/// As in the product: a step is proposed at the first tick after each multiple of this raw time.
const STEP_EVERY_US: u64 = 250_000;
/// As in the product: the ticks in an election timeout.
const ELECTION_TICKS: u64 = 50;
/// The time between the write and the tick. No write is durable that fast.
const DISTANCE_US: u64 = 100;
const POLL_INTERVAL_US: u64 = 400;
/// Together they last longer than a heartbeat interval and a commit.
const POLLS_MAX: usize = 70;

/// Waits for that moment. `None`: no leader has applied an entry when a step was due.
pub(super) async fn wait(
    world: &WorldHandle,
    cluster: &Cluster,
    process: Process,
    shard: ShardId,
) -> Option<()> {
    let sleep = |us| world.sleep(process, Duration::from_micros(us));
    let cores_of = |node| (0..cluster.config().cores as usize).map(move |core| EdgeCore { node, core });
    let mut cores = cluster.nodes().into_iter().flat_map(cores_of);
    let leader = cores.find(|at| leading(cluster, *at, shard).is_some())?;
    let (_, env, _) = cluster.runner_at(leader.node, leader.core)?;
    sleep(STEP_EVERY_US - env.raw_now().0 % STEP_EVERY_US).await;
    let before = leading(cluster, leader, shard)?.last_index;
    for _ in 0..POLLS_MAX {
        sleep(POLL_INTERVAL_US).await;
        if leading(cluster, leader, shard)?.applied_index > before {
            let tick_us = cluster.config().election.as_micros() as u64 / ELECTION_TICKS;
            let left_us = tick_us - env.now().0 % tick_us;
            // A leader without followers sleeps through the tick, and counts it when the write arrives.
            let is_alone = cluster.nodes().len() == 1;
            sleep(if is_alone { left_us + DISTANCE_US } else { left_us.saturating_sub(DISTANCE_US) }).await;
            return Some(());
        }
    }
    None
}

/// The status of a core's replica, if it leads.
fn leading(cluster: &Cluster, at: EdgeCore, shard: ShardId) -> Option<ReplicaStatus> {
    let (runner, ..) = cluster.runner_at(at.node, at.core)?;
    runner.report().replicas.into_iter().find(|it| it.shard == shard && it.role == Role::Leader)
}

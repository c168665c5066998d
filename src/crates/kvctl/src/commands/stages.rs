//! `kvctl stages`: how long requests spent in each stage, from two samples of the counters of every node.

use std::time::Duration;

use distribkv_client::NodeStatus;
use distribkv_client::wire::v1;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;
use crate::shared::table::Table;
use crate::shared::values;

/// Prints the time that requests spend in each stage, for every core
///
/// Samples the counters of every node twice. In some stages the core works on requests (frames, decode,
/// route, turn, which includes apply, encode, send), in the others the requests wait (queue, batch,
/// write, replicate). Items are streams, calls, events, batches, entries or bytes. A percentile is the
/// smallest power of two above it, in microseconds.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Time between the two samples: 500ms, 5s, 1m30s, or a number of seconds
    #[arg(long, value_parser = values::duration, default_value = "5s", value_name = "TIME")]
    interval: Duration,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let sample = async || {
        let nodes = context.statuses().await?;
        if nodes.iter().all(|node| node.status.is_err()) { Err(Failure::Unreachable) } else { Ok(nodes) }
    };
    let before = sample().await?;
    tokio::time::sleep(args.interval).await;
    let after = sample().await?;
    for reason in omitted_nodes(&before, &after) {
        note(reason);
    }
    let usage = between(&before, &after);
    context.format.print_rows(&table_of(&usage), usage.iter().map(json_of))
}

/// The counters of one stage of one core between two samples.
#[derive(Debug, PartialEq)]
struct StageUsage {
    node: u32,
    core: u32,
    name: String,
    /// Whether the core works in this stage. Otherwise requests wait in it.
    is_work: bool,
    /// The time between the samples.
    seconds: f64,
    /// The number of passes through the stage.
    times: u64,
    items: u64,
    total_us: u64,
    /// A histogram of the durations: see `times_by_log2_us` in `kv.proto`.
    buckets: Vec<u64>,
}

/// The usage of all stages between two samples. A node that was restarted between them, or did not answer
/// both times, is omitted: see [`omitted_nodes`].
fn between(before: &[NodeStatus], after: &[NodeStatus]) -> Vec<StageUsage> {
    let mut usage = Vec::new();
    for now in after.iter().filter_map(|node| node.status.as_ref().ok()) {
        let Some(then) = earlier_sample(before, now) else { continue };
        let seconds = (now.uptime_ms - then.uptime_ms) as f64 / 1000.0;
        for stage in &now.stages {
            let old = same_stage(then, stage).cloned().unwrap_or_default();
            usage.push(StageUsage {
                node: now.node_id,
                core: stage.core,
                name: stage.name.clone(),
                is_work: stage.is_work,
                seconds,
                times: stage.times.saturating_sub(old.times),
                items: stage.items.saturating_sub(old.items),
                total_us: stage.total_us.saturating_sub(old.total_us),
                buckets: differences(&stage.times_by_log2_us, &old.times_by_log2_us),
            });
        }
    }
    usage.sort_by_key(|stage| (stage.node, stage.core));
    usage
}

/// The omitted nodes, each with the reason.
fn omitted_nodes(before: &[NodeStatus], after: &[NodeStatus]) -> Vec<String> {
    let reason = |node: &NodeStatus| match &node.status {
        Err(error) => Some(error.to_string()),
        Ok(now) if earlier_sample(before, now).is_none() => {
            Some("no earlier sample: it was restarted, or did not answer".to_owned())
        }
        Ok(now) if now.stages.is_empty() => Some("its version does not report stages".to_owned()),
        Ok(_) => None,
    };
    after.iter().filter_map(|node| Some(format!("{}: {}", node.address, reason(node)?))).collect()
}

/// The first sample of the same process. There is none if the node was restarted, which resets its counters.
fn earlier_sample<'a>(before: &'a [NodeStatus], now: &v1::StatusResponse) -> Option<&'a v1::StatusResponse> {
    let mut samples = before.iter().filter_map(|node| node.status.as_ref().ok());
    let then = samples.find(|then| then.node_id == now.node_id && then.uptime_ms < now.uptime_ms)?;
    let was_reset = |old: &v1::StageStatus| same_stage(now, old).is_none_or(|stage| stage.times < old.times);
    (!then.stages.iter().any(was_reset)).then_some(then)
}

/// The same stage of the same core in another sample.
fn same_stage<'a>(status: &'a v1::StatusResponse, stage: &v1::StageStatus) -> Option<&'a v1::StageStatus> {
    status.stages.iter().find(|other| (other.core, &other.name) == (stage.core, &stage.name))
}

fn differences(now: &[u64], then: &[u64]) -> Vec<u64> {
    let then = then.iter().copied().chain(std::iter::repeat(0));
    now.iter().zip(then).map(|(now, then)| now.saturating_sub(then)).collect()
}

impl StageUsage {
    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.seconds
    }

    fn mean_us(&self) -> Option<f64> {
        (self.times > 0).then(|| self.total_us as f64 / self.times as f64)
    }

    /// The share of its core that a stage of work uses.
    fn core_share(&self) -> Option<f64> {
        self.is_work.then(|| self.total_us as f64 / 1e6 / self.seconds)
    }

    /// An upper bound of a quantile of the durations, in microseconds: a power of two. `None` if there were
    /// no passes, or if the quantile is in the last bucket, which has no bound.
    fn quantile_bound_us(&self, quantile: f64) -> Option<u64> {
        let rank = (self.times as f64 * quantile).ceil() as u64;
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|count| {
            seen += count;
            seen >= rank.max(1)
        })?;
        let is_last = bucket + 1 == self.buckets.len();
        if is_last { None } else { 1_u64.checked_shl(u32::try_from(bucket).ok()?) }
    }
}

fn table_of(usage: &[StageUsage]) -> String {
    let titles = ["NODE", "CORE", "STAGE", "TIMES/S", "ITEMS/S", "MEAN", "P50", "P99", "P99.9", "OF CORE"];
    let mut table = Table::new(&titles);
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    for stage in usage {
        let quantile = |quantile| or_dash(stage.quantile_bound_us(quantile).map(|us| format!("<{us} us")));
        table.row(vec![
            stage.node.to_string(),
            stage.core.to_string(),
            stage.name.clone(),
            format!("{:.0}", stage.per_second(stage.times)),
            format!("{:.0}", stage.per_second(stage.items)),
            or_dash(stage.mean_us().map(|us| format!("{us:.1} us"))),
            quantile(0.5),
            quantile(0.99),
            quantile(0.999),
            or_dash(stage.core_share().map(|share| format!("{:.1} %", share * 100.0))),
        ]);
    }
    table.render()
}

fn json_of(stage: &StageUsage) -> Value {
    json!({
        "node": stage.node, "core": stage.core, "stage": stage.name, "is_work": stage.is_work,
        "seconds": stage.seconds, "times": stage.times, "items": stage.items, "total_us": stage.total_us,
        "times_by_log2_us": stage.buckets,
    })
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    fn node(uptime_ms: u64, times: u64, total_us: u64, buckets: &[u64]) -> NodeStatus {
        let stage = v1::StageStatus {
            core: 0,
            name: "turn".into(),
            is_work: true,
            times,
            items: times * 4,
            total_us,
            times_by_log2_us: buckets.to_vec(),
        };
        let waits = v1::StageStatus { name: "queue".into(), is_work: false, ..v1::StageStatus::default() };
        let stages = vec![stage, waits];
        let status = v1::StatusResponse { node_id: 1, uptime_ms, stages, ..Default::default() };
        NodeStatus { address: "a:1".into(), node: None, status: Ok(status) }
    }

    #[test]
    fn the_usage_is_the_difference_of_two_samples() {
        let (before, after) = (node(1000, 10, 100, &[10, 0, 0]), node(3000, 110, 400_100, &[60, 49, 1]));
        let usage = between(from_ref(&before), from_ref(&after));
        assert_eq!(
            table_of(&usage),
            "NODE  CORE  STAGE  TIMES/S  ITEMS/S  MEAN       P50    P99    P99.9  OF CORE\n\
             1     0     turn   50       200      4000.0 us  <1 us  <2 us  -      20.0 %\n\
             1     0     queue  0        0        -          -      -      -      -\n"
        );
        assert_eq!(json_of(&usage[0])["times_by_log2_us"], json!([50, 49, 1]));
        assert_eq!(omitted_nodes(from_ref(&before), from_ref(&after)), [""; 0]);
        // A restart is detected by a lower uptime, or by lower counters despite a higher uptime.
        for (then, now) in [(&after, &before), (&after, &node(4000, 20, 100, &[20, 0, 0]))] {
            assert_eq!(between(from_ref(then), from_ref(now)), []);
            let omitted = omitted_nodes(from_ref(then), from_ref(now));
            assert_eq!(omitted, ["a:1: no earlier sample: it was restarted, or did not answer"]);
        }
        let old = v1::StatusResponse { node_id: 1, uptime_ms: 9000, ..Default::default() };
        let old = NodeStatus { status: Ok(old), ..node(0, 0, 0, &[]) };
        let before =
            NodeStatus { status: Ok(v1::StatusResponse { node_id: 1, ..Default::default() }), ..before };
        let omitted = omitted_nodes(from_ref(&before), from_ref(&old));
        assert_eq!(omitted, ["a:1: its version does not report stages"]);
    }
}

//! `kvctl mirror status`. It needs only the target, and names the next command in each stage.

use distribkv_state::mvcc::{MirrorStatus, Stage};
use serde_json::json;

use super::context::Context;
use super::recorded::Recorded;
use crate::args::Format;
use crate::failure::Failure;
use crate::output::{print, print_json};

/// With a larger lag, `run` has stopped or cannot keep up.
const LAG_MAX_MS: u64 = 5000;

/// The age of a time in a mirror's record, which is 0 if it is unknown.
pub fn age_ms(time_ms: u64, now_ms: u64) -> Option<u64> {
    (time_ms > 0).then(|| now_ms.saturating_sub(time_ms))
}

pub fn seconds(milliseconds: u64) -> String {
    format!("{}.{}", milliseconds / 1000, milliseconds % 1000 / 100)
}

pub async fn status(context: &Context<'_>) -> Result<(), Failure> {
    let (status, now_ms) = (context.target.summary().await?, context.target.now_ms());
    let MirrorStatus { mirror, revision, compacted, keys, lease_count, .. } = &status;
    let is_mirror = mirror.stage.follows() || mirror.stage == Stage::Loading;
    let [lag, written] =
        [mirror.complete_ms, mirror.written_ms].map(|it| age_ms(it, now_ms).filter(|_| is_mirror));
    let behind = if is_mirror { mirror.source_revision.0.saturating_sub(revision.0) } else { 0 };
    let next = next_step(context, &status, lag);
    if context.admin.format == Format::Json {
        let source = (mirror.stage != Stage::Serving).then(|| format!("{:x}", mirror.source));
        return print_json(&json!({
            "stage": mirror.stage.name(), "source_id": source, "revision": revision.0, "base": mirror.base.0,
            "compacted": compacted.0, "keys": keys, "leases": lease_count, "loads": mirror.loads,
            "lag_ms": lag, "lag_revisions": behind, "last_write_age_ms": written, "next": next,
        }));
    }
    let mut lines = vec![("stage", mirror.stage.name().to_owned())];
    if mirror.stage != Stage::Serving {
        lines.push((if is_mirror { "source" } else { "successor" }, format!("{:x}", mirror.source)));
    }
    lines.push(("revision", format!("{revision}, with history from {}", compacted.0.max(1))));
    lines.push(("contents", format!("{keys} keys, {lease_count} leases")));
    lines.extend(lag.map(|lag| ("lag", format!("{} s, {behind} revisions", seconds(lag)))));
    lines.extend(written.map(|age| ("last write", format!("{} s ago", seconds(age)))));
    lines.extend(is_mirror.then(|| ("loads", mirror.loads.to_string())));
    lines.push(("next", next));
    print(&lines.iter().map(|(name, value)| format!("{name:<10}  {value}\n")).collect::<Vec<_>>().concat())
}

fn next_step(context: &Context<'_>, status: &MirrorStatus, lag_ms: Option<u64>) -> String {
    let address: String = Recorded::of(&status.mirror)
        .arguments
        .chars()
        .map(|it| if it.is_control() { '?' } else { it })
        .collect();
    let [run, fence, unfence, promote] =
        ["run", "fence", "unfence", "promote"].map(|it| context.command(it, &address));
    match status.mirror.stage {
        Stage::Serving if status.is_unused() => {
            format!("to start a mirror: {}", context.command("run", "SOURCE"))
        }
        Stage::Serving => "nothing: the keyspace serves clients".into(),
        Stage::Loading => format!("wait for the load. If it has stopped: {run}"),
        Stage::Following if lag_ms.is_none_or(|lag| lag > LAG_MAX_MS) => format!(
            "the mirror lags. If it has stopped: {run}\n            if the source is lost: {}",
            context.command("promote", "--force")
        ),
        Stage::Following => format!("to switch: {fence}"),
        Stage::Fencing => format!(
            "THE SOURCE MAY REFUSE WRITES. To continue the switch: {fence}\n            to undo it: {unfence}"
        ),
        Stage::Sealed => format!(
            "THE SOURCE REFUSES WRITES. Cut its clients off, then: {promote} --clients-moved\n            to \
             undo the fence: {unfence}"
        ),
        Stage::Fenced => {
            format!("see `kvctl mirror status` of the successor. Once that serves, to follow it: {run}")
        }
    }
}

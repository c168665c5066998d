//! `kvctl mirror status`. It needs only the target, and names the next command in each stage.

use distribkv_state::mvcc::{Mirror, MirrorStatus, Stage};
use serde_json::json;

use super::context::MirrorContext;
use super::lag::{LAG_MAX_MS, lag_ms};
use super::recorded::Recorded;
use crate::shared::failure::Failure;
use crate::shared::print::{Format, print, print_json};

/// The age of the mirror's last write, unless that came with a load.
pub fn written_age_ms(mirror: &Mirror, now_ms: u64) -> Option<u64> {
    (mirror.written_ms > 0).then(|| now_ms.saturating_sub(mirror.written_ms))
}

pub fn seconds(milliseconds: u64) -> String {
    format!("{}.{}", milliseconds / 1000, milliseconds % 1000 / 100)
}

pub async fn status(context: &MirrorContext<'_>) -> Result<(), Failure> {
    let (status, now_ms) = (context.target.summary().await?, context.target.now_ms());
    let MirrorStatus { mirror, revision, compacted, keys, lease_count, .. } = &status;
    let is_mirror = mirror.stage.follows() || mirror.stage == Stage::Loading;
    let lag = if is_mirror { lag_ms(&context.target, &status).await? } else { None };
    let written = if is_mirror { written_age_ms(mirror, now_ms) } else { None };
    let behind = if is_mirror { mirror.source_revision.0.saturating_sub(revision.0) } else { 0 };
    let next = next_step(context, &status, lag);
    if context.global.format == Format::Json {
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
    if is_mirror {
        let time = lag.map_or_else(|| "unknown".into(), |lag| format!("{} s", seconds(lag)));
        lines.push(("lag", format!("{time}, {behind} revisions")));
    }
    lines.extend(written.map(|age| ("last write", format!("{} s ago", seconds(age)))));
    lines.extend(is_mirror.then(|| ("loads", mirror.loads.to_string())));
    lines.push(("next", next));
    print(&lines.iter().map(|(name, value)| format!("{name:<10}  {value}\n")).collect::<Vec<_>>().concat())
}

fn next_step(context: &MirrorContext<'_>, status: &MirrorStatus, lag_ms: Option<u64>) -> String {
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
            "the mirror lags: see the log of `run`. If it has stopped: {run}\n            if the source \
             is lost: {}",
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
        // Every fence raises the epoch, so only a restore gives this record.
        Stage::Fenced if status.mirror.epoch == 0 => format!(
            "it was restored. If no other cluster serves its keys: {}",
            context.command("promote", "--force")
        ),
        Stage::Fenced => {
            format!("see `kvctl mirror status` of the successor. Once that serves, to follow it: {run}")
        }
    }
}

//! The archivers in `kvctl status`.

use std::cmp::Reverse;
use std::time::Duration;

use distribkv_archive::native_age::age_max;
use distribkv_base::keyspace::is_reserved;
use distribkv_client::NodeStatus;
use distribkv_client::wire::v1::{ArchiverDetail, ArchiverStatus, RestorablePoint};
use serde_json::{Value, json};

use super::output::text_of_uptime;
use crate::shared::archivers::{name_of, native_point, newest_reports};
use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::groups::sum_over_shards;

/// The archivers in a short status, and the points in each of its lines.
const LINES_MAX: usize = 10;
const POINTS_MAX: usize = 7;

/// The newest reports that any node of one cluster has.
#[derive(Default)]
pub struct Archivers {
    cluster_id: Option<u64>,
    all: Vec<ArchiverStatus>,
    /// For each of them, the warning if its backup of the native keys is overdue.
    overdue: Vec<Option<String>>,
}

impl Archivers {
    /// Asks the nodes that have reported their status.
    pub async fn read(context: &Context, nodes: &[NodeStatus], max_age: Option<Duration>) -> Self {
        let Some(first) = nodes.iter().find_map(|node| node.status.as_ref().ok()) else {
            return Self::default();
        };
        let bytes = sum_over_shards(nodes, |replica| replica.bytes);
        let mut found = Self { cluster_id: Some(first.cluster_id), ..Self::default() };
        let reports = newest_reports(context, nodes).await.unwrap_or_default();
        for ArchiverDetail { status, native_interval_ms, .. } in reports.archivers {
            let Some(status) = status else { continue };
            let interval = (native_interval_ms > 0).then(|| Duration::from_millis(native_interval_ms));
            found.overdue.push(overdue_warning(&status, max_age.unwrap_or(age_max(interval, bytes))));
            found.all.push(status);
        }
        found
    }

    /// The overdue backups of the native keys. `is_required`: it also counts if no archiver makes any.
    pub fn warnings(&self, is_required: bool) -> Vec<String> {
        if is_required && self.all.iter().all(|it| native_point(it).is_none()) {
            return vec!["warning: no archiver has reported a backup of the native keys".into()];
        }
        self.overdue.iter().flatten().cloned().collect()
    }

    /// Adds the archivers to the JSON object of a node, if its cluster has any.
    pub fn add_to(&self, object: &mut Value, node: &NodeStatus) {
        let is_member = node.status.as_ref().is_ok_and(|status| Some(status.cluster_id) == self.cluster_id);
        if is_member && !self.all.is_empty() {
            object["archivers"] = self
                .all
                .iter()
                .zip(&self.overdue)
                .map(|(it, warning)| json_of(it, warning.is_some()))
                .collect();
        }
    }

    /// One line for each archiver. The stopped ones come first, and then those with the oldest points.
    pub fn notes(&self, wants_all: bool) -> Vec<String> {
        let (lines_max, points_max) =
            if wants_all { (usize::MAX, usize::MAX) } else { (LINES_MAX, POINTS_MAX) };
        let mut archivers = Vec::from_iter(&self.all);
        archivers.sort_by_key(|it| (!it.stopped, it.points.iter().map(oldest_first).min()));
        let mut lines: Vec<_> = archivers.iter().take(lines_max).map(|it| text_of(it, points_max)).collect();
        if archivers.len() > lines_max {
            lines.push(format!("{} more archivers; --all lists them", archivers.len() - lines_max));
        }
        lines
    }
}

fn overdue_warning(archiver: &ArchiverStatus, limit: Duration) -> Option<String> {
    let name = name_of(archiver);
    let Some(age_ms) = native_point(archiver)?.age_ms else {
        return Some(format!("warning: the {name} has no backup of the native keys yet"));
    };
    (Duration::from_millis(age_ms) > limit).then(|| {
        let [age, limit] = [age_ms, limit.as_millis() as u64].map(text_of_uptime);
        format!(
            "warning: the backup of the native keys is overdue: a restore may lack the last {age}, more than \
             {limit}. Check the log and the version of the {name}"
        )
    })
}

/// A missing point counts as the oldest.
fn oldest_first(point: &RestorablePoint) -> Reverse<u64> {
    Reverse(point.age_ms.unwrap_or(u64::MAX))
}

fn text_of(archiver: &ArchiverStatus, points_max: usize) -> String {
    let name = name_of(archiver);
    let state = if archiver.stopped {
        format!("STOPPED, last report {} ago", text_of_uptime(archiver.report_age_ms))
    } else {
        "running".into()
    };
    let mut points = Vec::from_iter(&archiver.points);
    points.sort_by_key(|it| (!is_reserved(&it.keyspace), it.keyspace != "native", oldest_first(it)));
    let text_of_point = |point: &&RestorablePoint| {
        let age = point.age_ms.map_or_else(|| "none".into(), text_of_uptime);
        format!("{} {age}", escape(point.keyspace.as_bytes()))
    };
    let mut ages: Vec<_> = points.iter().take(points_max).map(text_of_point).collect();
    if points.len() > points_max {
        ages.push(format!("{} more that are not older", points.len() - points_max));
    }
    format!("{name}: {state}; age of the last restorable point: {}", ages.join(", "))
}

fn json_of(archiver: &ArchiverStatus, is_overdue: bool) -> Value {
    let ages: Value = archiver.points.iter().map(|it| (it.keyspace.as_str(), it.age_ms)).collect();
    json!({
        "url": archiver.url, "keyspace": archiver.keyspace, "stopped": archiver.stopped,
        "report_age_ms": archiver.report_age_ms, "restorable_age_ms": ages, "native_overdue": is_overdue,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_status_keeps_the_stopped_archivers_and_the_oldest_points() {
        let point = |keyspace: &str, age_ms| RestorablePoint { keyspace: keyspace.into(), age_ms };
        let mut points = vec![point("etcd", Some(2000)), point("native", Some(1000)), point("new", None)];
        points.extend((1..=6).map(|minutes| point(&format!("k{minutes}"), Some(minutes * 60_000))));
        let running = ArchiverStatus { keyspace: "etcd".into(), points, ..Default::default() };
        let mut archivers = vec![running; 11];
        archivers.push(ArchiverStatus {
            url: "/a\x1b[2J".into(),
            keyspace: "blue".into(),
            stopped: true,
            report_age_ms: 40_000,
            points: vec![point("blue", Some(41_000))],
        });
        let archivers = Archivers { all: archivers, ..Archivers::default() };
        let short = archivers.notes(false);
        assert_eq!(
            [&short[0], &short[9], &short[10]],
            [
                "archiver of keyspace blue to /a\\x1b[2J: STOPPED, last report 40s ago; age of the last \
                 restorable point: blue 41s",
                "archiver: running; age of the last restorable point: native 1s, etcd 2s, new none, \
                 k6 6m00s, k5 5m00s, k4 4m00s, k3 3m00s, 2 more that are not older",
                "2 more archivers; --all lists them",
            ]
        );
        assert!(archivers.notes(true)[11].ends_with("k1 1m00s"));
    }
}

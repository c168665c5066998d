//! Reports that a node is ready, or the reason why it is not. The program prints these texts.
//!
//! ```text
//! kvserver waiting: node 1 of 3, listening on a:1: no leader of 8 of 8 shards; no link to node 2 (b:1): …
//! kvserver ready: node 1 of 3, listening on a:1
//! ```
//!
//! A node is ready when each of its replicas has applied the entries that its log knew to be committed at the
//! start, and when its shards and the additional groups have a known leader. A server also waits until it has
//! no problem that fails `/readyz`. The `ready` line is printed once.
//!
//! Invariant: while the node is not ready, the reason is printed after `FIRST_REPORT_AFTER`, when it
//! changes but at most once per `REPORT_INTERVAL_MIN`, and again after `REPEAT_AFTER` if it does not
//! change.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_cluster::config::Settings;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::{GroupKind, system_group};
use distribkv_env::{Env, Instant};
use futures_lite::future::or;

use crate::host::mesh::AdmissionService;
use crate::host::node::NodeCore;

/// Longer than a normal start, which therefore prints no `waiting` line.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);
/// The minimum time between two `waiting` lines.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The time after which an unchanged reason is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The maximum time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A change of the node's state that its operator, or the script that started it, waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announcement<'a> {
    /// The node is not ready, for the reasons in this text.
    Waiting(&'a str),
    /// The node is ready.
    Ready(&'a str),
}

/// Prints an announcement.
pub type Announce = fn(Announcement<'_>);

/// Limits the rate of `waiting` lines.
struct RateLimit {
    due: Instant,
    /// The last printed text, and its time.
    last: Option<(Instant, String)>,
}

impl RateLimit {
    fn new(now: Instant) -> Self {
        Self { due: now + FIRST_REPORT_AFTER, last: None }
    }

    /// Returns the text if it should be printed now.
    fn next(&mut self, now: Instant, text: impl FnOnce() -> String) -> Option<String> {
        if now < self.due {
            return None;
        }
        self.due = now + REPORT_INTERVAL_MIN;
        let text = text();
        if self.last.as_ref().is_some_and(|(at, last)| *last == text && now.since(*at) < REPEAT_AFTER) {
            return None;
        }
        self.last = Some((now, text.clone()));
        Some(text)
    }
}

/// Reports that core 0 is reading its log, until `is_read` is set.
pub async fn report_reading_log<E: Env>(
    env: E,
    settings: Settings,
    is_read: Rc<Cell<bool>>,
    announce: Announce,
) {
    let mut limit = RateLimit::new(env.now());
    loop {
        env.sleep(CHECK_INTERVAL).await;
        if is_read.get() {
            return;
        }
        let text = limit.next(env.now(), || waiting_line(&settings, None, "core 0 is reading its log"));
        if let Some(text) = text {
            announce(Announcement::Waiting(&text));
        }
    }
}

/// Runs on core 0: prints the reasons why the node is not ready, and the `ready` line when it is. Returns
/// without printing if the node stops.
pub async fn report_ready<E: Env>(
    env: &E,
    node: &NodeCore<E>,
    service: &AdmissionService<E>,
    settings: &Settings,
    announce: Announce,
) {
    report_ready_with(env, (node, service), async || Vec::new(), settings, announce).await;
}

/// Like [`report_ready`], and then waits until there are no further reasons either.
pub(super) async fn report_ready_with<E: Env>(
    env: &E,
    (node, service): (&NodeCore<E>, &AdmissionService<E>),
    further_reasons: impl AsyncFn() -> Vec<String>,
    settings: &Settings,
    announce: Announce,
) {
    let runner = &node.runner;
    let mut limit = RateLimit::new(env.now());
    let mut seen = 0;
    loop {
        if runner.is_draining() || runner.members().has_removed(node.identity.node) {
            return;
        }
        let mut reasons = unready_reasons(node, service);
        if reasons.is_empty() {
            reasons = further_reasons().await;
        }
        if reasons.is_empty() {
            return announce(Announcement::Ready(&ready_line(settings, Some(&runner.members()))));
        }
        let text = limit.next(env.now(), || {
            let links = service.peers.borrow().missing_links();
            waiting_line(settings, Some(&runner.members()), &[reasons, links].concat().join("; "))
        });
        if let Some(text) = text {
            announce(Announcement::Waiting(&text));
        }
        or(async { seen = runner.directory_changed(seen).await }, env.sleep(CHECK_INTERVAL)).await;
    }
}

/// The reasons why the node is not ready, except for missing links.
fn unready_reasons<E: Env>(node: &NodeCore<E>, service: &AdmissionService<E>) -> Vec<String> {
    let (runner, mesh, shards) = (&node.runner, &node.mesh, node.identity.shards);
    let mut reasons = Vec::new();
    let behind = mesh.cores_catching_up();
    if behind > 0 {
        reasons.push(format!("{behind} of {} cores are replaying their logs", mesh.cores()));
    }
    let (noted, needed) = service.admission.noted();
    if !service.admission.is_entitled() && needed == 0 {
        reasons.push("before it founds a cluster, it waits for members of an existing one".to_owned());
    } else if !service.admission.is_entitled() {
        reasons.push(format!(
            "its new data directory is known to {noted} of the {needed} other nodes that must record it \
             before it may vote"
        ));
    }
    let leaderless = runner.required_groups().filter(|id| !runner.known(*id).is_serving);
    let leaderless: Vec<_> = leaderless.flat_map(|id| GroupKind::find(id, shards)).collect();
    let without_leader = leaderless.iter().filter(|group| **group == GroupKind::Hashed).count();
    if without_leader > 0 {
        let held = runner.required_groups().filter(|group| group.0 < shards).count();
        reasons.push(format!("no leader of {without_leader} of {held} shards"));
    } else if leaderless.contains(&GroupKind::Etcd) {
        reasons.push("no leader of the etcd keyspace".to_owned());
    } else if leaderless.contains(&GroupKind::System) {
        reasons.push("no leader of the system group".to_owned());
    } else if runner.awaits_instance() && runner.known(system_group(shards)).is_serving {
        reasons.push("it has not learned the instance of its cluster yet".to_owned());
    }
    reasons
}

fn waiting_line(settings: &Settings, members: Option<&Catalog>, reasons: &str) -> String {
    format!("kvserver waiting: {}: {reasons}", node_text(settings, members))
}

fn ready_line(settings: &Settings, members: Option<&Catalog>) -> String {
    format!("kvserver ready: {}", node_text(settings, members))
}

/// Once the members have changed, an id may exceed their number.
fn node_text(settings: &Settings, members: Option<&Catalog>) -> String {
    let (id, listen) = (settings.node.id, settings.listen());
    let nodes = members.map_or(settings.cluster.peers.len(), |members| members.listed().count());
    let of = if id as usize <= nodes { format!(" of {nodes}") } else { String::new() };
    format!("node {id}{of}, listening on {listen}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_lines_are_rate_limited_and_repeated() {
        let at = |seconds: u64| Instant(seconds * 1_000_000);
        let mut limit = RateLimit::new(at(0));
        let mut is_printed = |seconds, text: &str| limit.next(at(seconds), || text.to_owned()).is_some();
        assert!(!is_printed(1, "a"), "a normal start takes this long");
        assert!(is_printed(2, "a"));
        assert!(!is_printed(3, "b"), "too soon after the previous line");
        assert!(is_printed(7, "b"));
        assert!(!is_printed(12, "b"), "unchanged");
        assert!(!is_printed(62, "b"));
        assert!(is_printed(67, "b"), "unchanged for 60 s");
    }

    #[test]
    fn the_ready_line_keeps_the_form_that_scripts_wait_for() {
        let layers = [("test".into(), "[cluster]\npeers = [\"a:1\", \"b:2\"]\n[node]\nid = 2".into())];
        let settings = Settings::of_layers(&layers).expect("well formed");
        assert_eq!(ready_line(&settings, None), "kvserver ready: node 2 of 2, listening on b:2");
    }
}

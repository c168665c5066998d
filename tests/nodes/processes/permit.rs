//! Limits the nodes that the tests of this program run at the same time.
//!
//! Invariants:
//! - Tests get their permits in the order of their requests, so small clusters cannot starve a large one.
//! - A test that has a permit gets further ones at once, so two tests never wait for each other.

use std::collections::VecDeque;
use std::sync::{Condvar, LazyLock, Mutex, PoisonError};
use std::thread::{self, ThreadId};

/// Most nodes are idle, but a busy neighbour must not delay a heartbeat for a whole election timeout.
const NODES_PER_CPU: usize = 2;
/// More CPUs do not help, because all nodes sync to one disk.
const NODES_MAX: usize = 16;

/// A test whose name starts with one of these words runs beside no other cluster.
const EXCLUSIVE: [&str; 4] = [
    // They load the CPUs or the disk, or measure a node's use of them.
    "heads:: finalization::single \
     access::leases audit:: chaos:: client_memory:: cluster:: etcd_calls:: etcd_large:: etcd_long_reads:: \
     etcd_watches:: footprint:: keyspace_storage:: kvctl_limits:: long_calls:: mass_close:: \
     members::journey mishaps:: open_files:: tenants::backups tenants::upgrade tls::bursts two_runs:: \
     upgrade:: wiped:: without_io_uring:: tenants::sharing tenants::bulk tenants::routing http2:: \
     tenants::identities tenants::moves::a_moved copies:: finalization::vers clerk_calls::the_connections",
    // They format, fill or freeze file systems.
    "damaged_logs:: disk_faults:: disk_full:: expiry::space::a_full power_failure:: tune_cli:: \
     placement::drill placement::healing placement::failing_disks placement::log_drill",
    // They need a stable leader, or act before a short timeout.
    "access::failures access::logins cluster_calls:: conformance:: etcd_leases:: etcd_locks:: \
     failure_calls:: keyspace_clerk:: kvctl_keyspace:: mirror:: monitoring:: survivor:: suspend:: \
     tenants::commands batch_faults:: placement::backup placement::commands placement::local \
     placement::non_voters placement::plain_calls placement::spread placement::upgrade \
     placement::zones placement::cut_links members::check_stop",
    // They use the default ports.
    "etcd_settings::",
];

static HOST: LazyLock<Mutex<Host>> = LazyLock::new(|| {
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    Mutex::new(Host { nodes_max: NODES_MAX.min(cpus * NODES_PER_CPU), ..Host::default() })
});
static CHANGED: Condvar = Condvar::new();

#[derive(Clone, Copy, PartialEq)]
struct Claim {
    test: ThreadId,
    nodes: usize,
}

#[derive(Default)]
struct Host {
    nodes_max: usize,
    running: Vec<Claim>,
    waiting: VecDeque<Claim>,
}

impl Host {
    /// Admits a claim, or queues it.
    fn try_admit(&mut self, claim: Claim) -> bool {
        if self.running.iter().all(|other| other.test != claim.test) {
            if !self.waiting.contains(&claim) {
                self.waiting.push_back(claim);
            }
            let used: usize = self.running.iter().map(|other| other.nodes).sum();
            let fits = used == 0 || used + claim.nodes <= self.nodes_max;
            if !fits || self.waiting.front() != Some(&claim) {
                return false;
            }
            self.waiting.pop_front();
        }
        self.running.push(claim);
        true
    }

    fn release(&mut self, claim: Claim) {
        let index = self.running.iter().position(|other| *other == claim).expect("the claim was admitted");
        self.running.swap_remove(index);
    }
}

/// The permit to run a cluster.
pub struct ClusterPermit(Claim);

impl ClusterPermit {
    pub fn wait(founders: u32) -> Self {
        // The test harness names each thread after its test.
        let test = thread::current();
        let claim = Claim { test: test.id(), nodes: nodes_of(test.name().unwrap_or_default(), founders) };
        let mut host = HOST.lock().unwrap_or_else(PoisonError::into_inner);
        while !host.try_admit(claim) {
            host = CHANGED.wait(host).unwrap_or_else(PoisonError::into_inner);
        }
        CHANGED.notify_all();
        Self(claim)
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        HOST.lock().unwrap_or_else(PoisonError::into_inner).release(self.0);
        CHANGED.notify_all();
    }
}

pub fn exclusive_prefixes() -> impl Iterator<Item = &'static str> {
    EXCLUSIVE.into_iter().flat_map(str::split_whitespace)
}

fn nodes_of(test: &str, founders: u32) -> usize {
    if exclusive_prefixes().any(|prefix| test.starts_with(prefix)) {
        return NODES_MAX;
    }
    // These tests also start nodes that join or are restored.
    let starts_more = test.starts_with("members::") || test.starts_with("archive::");
    founders.max(1) as usize + usize::from(starts_more)
}

#[test]
fn clusters_share_the_host_in_the_order_of_their_requests() {
    let claim = |nodes| Claim { test: thread::spawn(|| ()).thread().id(), nodes };
    let [three, one, exclusive, late] = [3, 1, nodes_of("chaos::kills", 1), 1].map(claim);
    let mut host = Host { nodes_max: 4, ..Host::default() };
    assert!(host.try_admit(three) && host.try_admit(one));
    assert!(!host.try_admit(exclusive));
    host.release(three);
    assert!(!host.try_admit(exclusive) && !host.try_admit(late));
    host.release(one);
    assert!(host.try_admit(exclusive) && !host.try_admit(late));
    assert!(host.try_admit(exclusive), "a second cluster of the same test");
    host.release(exclusive);
    assert!(!host.try_admit(late));
    host.release(exclusive);
    assert!(host.try_admit(late));
}

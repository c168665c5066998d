//! Clusters with TLS and access control, and their audited load.

use std::process::Command;

use distribkv::client::{Clerk, Credentials};
use distribkv::tls::Authority;

use crate::processes::loadgen::{AuditedLoad, LOADGEN};
use crate::processes::{Cluster, Process, QUICK_FLAGS, WAIT_MAX};

impl Cluster {
    /// Stopped founders with zones, certificates, small files and a short election timeout.
    pub(super) fn new_guarded(founders: u32) -> Self {
        let mut cluster = Self::new_elastic(0, &QUICK_FLAGS);
        cluster.use_small_reserve();
        cluster.ca = Some(Authority::new("ca").expect("a CA"));
        cluster.kvctl_flags += " --cacert ca.crt --user root:secret";
        cluster.found(founders);
        (1..=founders).for_each(|id| cluster.give_zone(id));
        cluster
    }

    /// Starts the nodes, and enables access control. Returns a client of the user `root`.
    pub(super) async fn start_guarded(&mut self, has_placement: bool) -> Clerk {
        self.start_all().await;
        self.kvctl("user add root:secret").await.assert_prints(&[]);
        self.kvctl("auth enable").await.assert_prints(&[]);
        if has_placement {
            self.set_replicas("3").await;
            self.wait_for_moves().await;
        }
        self.clerk(1, Some(Credentials::new("root", "secret"))).with_timeout(WAIT_MAX)
    }

    fn load_flags(&self, workload: &str) -> String {
        let ca = self.dir().join("ca.crt");
        format!("--user root:secret --cacert {} --keys 100 --rate 50 --workload {workload}", ca.display())
    }

    pub(super) async fn start_guarded_load(&self) -> AuditedLoad {
        AuditedLoad::start(
            &self.endpoints(),
            self.load_flags("mixed:50").split(' ').chain(["--target", "clerk"]),
        )
        .await
    }

    /// Asserts that a node serves calls for all shards to a client that neither routes nor retries.
    pub(super) async fn assert_serves_plain_calls(&self, id: u32) {
        // Inserts leave the audited keys alone.
        for workload in ["insert", "get"] {
            let mut command = Command::new(&*LOADGEN);
            command.args(["--endpoints", self.address(id)]).args(self.load_flags(workload).split(' '));
            command.args("--route any --warmup 0s --duration 1s --errors-max-percent 0".split(' '));
            Process::run(command).await.assert_prints(&[]);
        }
    }
}

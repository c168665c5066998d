//! The users and roles of tenants in snapshots, backups and archives.

use std::fs;
use std::process::Command;

use super::site::Site;
use super::source::assert_exit;
use crate::processes::skip::works_or_skip;
use crate::processes::tools::fixture;
use crate::processes::{Cluster, KVCTL};

#[test]
fn full_tenants_and_their_certificates_survive_each_restore() {
    check_full_tenants(6);
}

#[test]
#[ignore = "a long form"]
fn tenants_that_exceed_one_value_and_one_answer_survive_each_restore() {
    check_full_tenants(32);
}

/// The users and roles of `a` and `b` are separate parts of the policy.
fn check_full_tenants(others: usize) {
    let (mut site, key) = (Site::start(Cluster::new_quick(1)), "k".repeat(63_000));
    site.run(&format!(
        "keyspace create t0; --keyspace t0 role add r; --keyspace t0 role grant-permission r read {key};
         keyspace backup t0 full.db"
    ));
    for number in 1..others {
        site.run(&format!("keyspace restore t{number} full.db"));
    }
    site.run("keyspace restore a full.db; keyspace restore b full.db");
    site.kvctl(&format!("--keyspace a role grant-permission r read {key:.1000}"), 2, "in one keyspace");
    site.run(
        "keyspace delete b --yes; --keyspace a user add app --no-password;
         keyspace deny-certificate a app; backup all; keyspace restore b all --from-keyspace a",
    );
    site.kvctl("--keyspace b role get r", 0, &key);
    site.archive("--all-keyspaces", &["keyspace a:", "keyspace b:"]);
    for source in ["archive", "all"] {
        site.restore(&format!("--from {source}"));
        site.run("--keyspace a role add later");
        site.kvctl("--keyspace a role get r", 0, &key);
        site.kvctl("keyspace list", 0, "does not count for the user in a");
        site.kvctl(&format!("keyspace restore c {source} --from-keyspace a"), 0, ", c. If it belongs");
    }
}

#[test]
fn every_copy_of_a_protected_tenant_is_protected_or_needs_a_flag() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run(
        "keyspace create a; --keyspace a put k secret; --keyspace a user add eve:pw;
         --keyspace a user grant-role eve root; user add root:pw; auth enable",
    );
    site.user = Some("root:pw");
    site.run("keyspace backup a a.db; backup all");
    site.archive("--all-keyspaces", &["keyspace a: 1 keys"]);
    site.run("--keyspace a user delete eve");
    let sources = ["a.db", "archive --from-keyspace a", "all --from-keyspace a"];
    for (number, source) in sources.iter().enumerate() {
        site.kvctl(&format!("keyspace restore past{number} {source}"), 0, "0 leases, 0 users");
        site.kvctl(&format!("--user eve:pw --keyspace past{number} get k"), 2, "password");
    }
    site.kvctl("keyspace restore asked a.db --with-users", 0, "0 leases, 1 users");
    site.kvctl("keyspace delete a --yes", 0, "");
    site.kvctl("keyspace restore a all", 0, "0 leases, 1 users");

    site.user = None;
    for source in &sources[..2] {
        site.restore(&format!("--from {source}"));
        site.kvctl("--keyspace etcd get k", 2, "user");
        site.kvctl("--user eve:pw --keyspace etcd get k", 0, "secret");
    }
    site.run("--user eve:pw auth disable; keyspace create open");
    for source in sources {
        for target in ["new", "new --prefix k", "open --replace --yes"] {
            site.kvctl(&format!("keyspace restore {target} {source}"), 2, "--allow-public");
        }
    }
    assert_eq!(site.keyspace_names(), ["etcd", "open"]);
    site.run("keyspace restore new a.db --allow-public");
}

#[test]
fn the_snapshot_of_a_tenant_of_an_earlier_version_needs_a_flag() {
    let mut site = Site::start(Cluster::new_quick(1));
    fs::copy(fixture("tenant-snapshot"), site.cluster.dir().join("old.db")).expect("the fixture exists");
    site.kvctl("keyspace restore a old.db", 2, "--allow-public");
    site.destroy();
    site.assert_creates_nothing("--from old.db", 2, "--allow-public");
    site.restore("--from old.db --allow-public");
}

#[test]
fn neither_a_restore_nor_auth_disable_opens_the_cluster_silently() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run(
        "keyspace create a; --keyspace a user add ops --no-password; keyspace backup a a.db;
         --keyspace a user delete ops; user add ops --no-password; user grant-role ops root",
    );
    for flags in ["--dry-run", ""] {
        site.kvctl(&format!("keyspace restore b a.db {flags}"), 2, "names of operators");
    }
    site.kvctl("keyspace restore b a.db --without-user ops", 0, "0 users");

    site.run("user add root:pw; auth enable");
    site.user = Some("root:pw");
    site.kvctl("auth disable", 0, "any client can read, change and delete all 3 keyspaces");
    site.kvctl("auth status", 0, "is off");
    if !works_or_skip("script --version") {
        return;
    }
    site.run("auth enable");
    let kvctl = format!("{KVCTL} --endpoints {}", site.cluster.node(1).address);
    for (answer, code, status) in [("no", 2, "is on"), ("yes", 0, "is off")] {
        let line = format!("{kvctl} --timeout 25s --user root:pw auth disable");
        let mut terminal = Command::new("sh");
        terminal.args(["-c", &format!("echo {answer} | script -qec '{line}' /dev/null")]);
        assert_exit(site.exit_of(terminal), code, "type yes");
        site.kvctl("auth status", 0, status);
    }
}

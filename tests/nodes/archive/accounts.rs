//! The users and roles of tenants in snapshots, backups and archives.

use std::process::Command;

use super::site::Site;
use super::source::assert_exit;
use crate::processes::skip::works_or_skip;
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

//! Real processes on the loopback interface: clusters as users run them, and the failures that they must
//! survive. They run only with `cargo test --test nodes`.
//!
//! The CPUs of the host limit the nodes that run at the same time, see [`processes`].

mod processes;

mod access;
mod archive;
mod audit;
mod audit_log;
mod backup;
mod batch;
mod batch_faults;
mod chaos;
mod clerk_calls;
mod client_memory;
mod cluster;
mod cluster_calls;
mod cluster_settings;
mod conformance;
mod copies;
mod damaged_logs;
mod disk_faults;
mod disk_full;
mod etcd_calls;
mod etcd_gateway;
mod etcd_large;
mod etcd_leases;
mod etcd_locks;
mod etcd_long_reads;
mod etcd_metrics;
mod etcd_settings;
mod etcd_snapshots;
mod etcd_watches;
mod exchange;
mod expiry;
mod failure_calls;
mod finalization;
mod footprint;
mod heads;
mod health_tools;
mod help;
mod http2;
mod instances;
mod journal;
mod json_lines;
mod keyspace_storage;
mod key_waits;
mod keyspace_clerk;
mod kvctl_bulk;
mod kvctl_cli;
mod kvctl_etcdctl;
mod kvctl_keyspace;
mod kvctl_limits;
mod kvctl_usage;
mod layouts;
mod local;
mod lock;
mod long_calls;
mod mapped_tables;
mod mass_close;
mod members;
mod mirror;
mod mirror_operations;
mod mishaps;
mod monitoring;
mod old_copy;
mod open_files;
mod placement;
mod pods;
mod power_failure;
mod redistribution;
mod restore_cli;
mod session_limit;
mod shard_batch;
mod silent_links;
mod start_failures;
mod start_plans;
mod starts;
mod strangers;
mod survivor;
mod suspend;
mod tenants;
mod tls;
mod tune_cli;
mod two_runs;
mod upgrade;
mod wiped;
mod without_io_uring;

#[test]
fn every_exclusive_prefix_names_a_test() {
    let program = std::env::current_exe().expect("this test runs from a file");
    let list = std::process::Command::new(program).arg("--list").output().expect("the program runs").stdout;
    let list = String::from_utf8_lossy(&list);
    for prefix in processes::permit::exclusive_prefixes() {
        assert!(list.lines().any(|test| test.starts_with(prefix)), "no test starts with {prefix}");
    }
}

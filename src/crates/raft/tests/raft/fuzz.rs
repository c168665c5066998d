//! Random runs of clusters with one, three and five replicas: messages are lost, reordered and duplicated,
//! disks are slow, and processes crash.
//!
//! A failure prints its seed. `RAFT_FUZZ_SEED=N cargo test -p distribkv-raft random_runs` repeats this run;
//! `RAFT_FUZZ_SEEDS=N` sets the number of runs.

use crate::harness::chaos::{COPYING_SEEDS_FROM, MEMBER_SEEDS_FROM, config_of, run};

const STEPS: usize = 2500;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("the variable is a number"))
}

#[test]
fn random_runs_are_safe() {
    check_runs(0, 150);
}

#[test]
fn random_runs_with_copies_are_safe() {
    check_runs(COPYING_SEEDS_FROM, 150);
}

#[test]
fn random_runs_with_changing_members_are_safe() {
    check_runs(MEMBER_SEEDS_FROM, 60);
}

fn check_runs(first: u64, default_count: u64) {
    let seeds = match setting("RAFT_FUZZ_SEED") {
        Some(seed) => seed..seed + 1,
        None => first..first + setting("RAFT_FUZZ_SEEDS").unwrap_or(default_count),
    };
    let (mut committed, mut versions, mut settled) = (0, 0, 0);
    for seed in seeds.clone() {
        match run(seed, config_of(seed), STEPS) {
            Ok(chaos) => {
                let checks = &chaos.cluster.checks;
                committed += checks.committed_index().0;
                versions += checks.newest_configuration(&chaos.cluster.nodes).stamp.version;
                settled += u64::from(chaos.settled_revision().is_some());
            }
            Err(failure) => {
                panic!("{failure}\nrepeat: RAFT_FUZZ_SEED={seed} cargo test -p distribkv-raft random_runs")
            }
        }
    }
    let count = seeds.end - seeds.start;
    assert!(committed >= 10 * count, "only {committed} entries were committed in {count} runs");
    println!("{count} runs: {committed} entries, {versions} changes, {settled} reached their last target");
    if seeds.start >= MEMBER_SEEDS_FROM && count > 1 {
        assert!(versions >= 10 * count && settled >= count * 3 / 4);
    }
}

#[test]
fn a_seed_determines_the_run() {
    let events = || run(7, config_of(7), 500).map(|chaos| chaos.cluster.events);
    assert_eq!(events(), events());
}

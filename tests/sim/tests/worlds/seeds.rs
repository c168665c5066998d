//! Random runs of whole clusters with faults: a fixed range of seeds, seeds that found faults before, and
//! repeated runs of one seed.

use sim::run::{Options, run};

/// The number of seeds in the fixed range. Two tests share them, so that two cores can run in parallel.
const SEEDS: u64 = 1400;

/// The number of runs with clients of the etcd keyspace.
const KEYSPACE_SEEDS: u64 = 300;

/// The number of runs with a mirror.
const MIRROR_SEEDS: u64 = 30;

/// The number of runs with changes of the access policy.
const ACCESS_SEEDS: u64 = 20;

/// The number of runs with changes of members, and of those among them with mistakes.
const MEMBER_SEEDS: u64 = 36;
const MISTAKE_SEEDS: u64 = 15;

/// 2051: the hello of a recovered stray was queued behind the first catalog.
const MISTAKE_REGRESSIONS: [u64; 2] = [2051, 7_100_019];

/// The number of runs with many clients. Each takes as long as about twenty others.
const CROWDED_SEEDS: u64 = 24;

/// Seeds that have revealed faults of the product or of the simulator.
const REGRESSIONS: [u64; 10] = [113, 168, 226, 444, 809, 5036, 5042, 5457, 5575, 701_243];
const MEMBER_REGRESSIONS: [u64; 5] =
    [1_798_315_483_633, 1_798_315_488_338, 1_798_315_488_989, 1_798_317_616_871, 1_798_317_617_038];

fn run_all(seeds: impl Iterator<Item = u64>) {
    run_all_with(&Options::default(), "", seeds);
}

/// `flags` are the flags of the `sim` program that correspond to `options`.
fn run_all_with(options: &Options, flags: &str, seeds: impl Iterator<Item = u64>) {
    let failure = |seed| {
        let failure = run(seed, options).err()?;
        let repeat = format!("cargo run --profile sim -p sim -- --seed {seed}{flags}");
        Some(format!("seed {seed}: {failure}\nrepeat: {repeat}"))
    };
    let failed: Vec<String> = seeds.filter_map(failure).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn runs_with_even_seeds_are_correct() {
    run_all((0..SEEDS).step_by(2));
}

#[test]
fn runs_with_odd_seeds_are_correct() {
    run_all((1..SEEDS).step_by(2));
}

/// With many concurrent writers, the log delays batches to collect more records.
#[test]
fn runs_with_many_clients_are_correct() {
    let options = Options { is_crowded: true, ..Options::default() };
    run_all_with(&options, " --crowd", 0..CROWDED_SEEDS);
}

#[test]
fn runs_with_many_shards_are_correct() {
    run_all_with(&Options { has_many_shards: true, ..Options::default() }, " --many-shards", 0..10);
}

#[test]
fn runs_of_the_keyspace_are_correct() {
    let options = Options { uses_keyspace: true, ..Options::default() };
    run_all_with(&options, " --keyspace", 0..KEYSPACE_SEEDS);
    let options = Options { disks_fill: true, ..options };
    run_all_with(&options, " --keyspace --full-disks", 0..30);
}

#[test]
fn runs_with_access_control_are_correct() {
    run_all_with(&Options { changes_policy: true, ..Options::default() }, " --access", 0..ACCESS_SEEDS);
}

#[test]
fn runs_with_changes_of_members_are_correct() {
    let options = Options { changes_members: true, ..Options::default() };
    run_all_with(
        &options,
        " --members --mistakes=false",
        (MISTAKE_SEEDS..MEMBER_SEEDS).chain(MEMBER_REGRESSIONS),
    );
    let options = Options { has_mistakes: true, ..options };
    run_all_with(&options, " --members", (0..MISTAKE_SEEDS).chain(MISTAKE_REGRESSIONS));
    let options = Options { uses_keyspace: true, disks_fill: true, ..options };
    run_all_with(&options, " --members --keyspace --full-disks", 0..MEMBER_SEEDS / 6);
}

#[test]
fn runs_with_strays_are_correct() {
    run_all_with(&Options { has_mistakes: true, ..Options::default() }, " --mistakes", 0..6);
}

#[test]
fn runs_with_members_and_access_control_are_correct() {
    let options =
        Options { changes_members: true, changes_policy: true, has_mistakes: true, ..Options::default() };
    // In the last one, a removed node served calls after `auth enable`.
    run_all_with(&options, " --members --access", (0..3).chain([200_405]));
}

#[test]
fn runs_with_tenants_are_correct() {
    let options = Options { has_tenants: true, ..Options::default() };
    // In the last two, most logs are damaged before the first record of a new group.
    run_all_with(&options, " --tenants", (0..8).chain([9_310_433, 9_311_427]));
    let options = Options { disks_fill: true, changes_policy: true, ..options };
    // In the last two, a node that is cut off has missed a new operator.
    run_all_with(&options, " --tenants --full-disks --access", [0, 9_420_162, 9_420_770].into_iter());
    let options =
        Options { has_tenants: true, changes_members: true, has_mistakes: true, ..Options::default() };
    run_all_with(&options, " --tenants --members", 0..3);
}

#[test]
fn runs_with_mirrors_are_correct() {
    let options = Options { has_mirrors: true, ..Options::default() };
    let counts_of = |seed| match run(seed, &options) {
        Ok(report) => report.mirrors,
        Err(failure) => {
            panic!("{failure}\nrepeat: cargo run --profile sim -p sim -- --seed {seed} --mirrors")
        }
    };
    let runs: Vec<_> = (0..MIRROR_SEEDS).map(counts_of).collect();
    assert!(runs.iter().any(|it| it.switches > 2 && it.returns > 0), "no way back: {runs:?}");
    assert!(runs.iter().any(|it| it.reloads > 0), "no gap: {runs:?}");
    assert!(runs.iter().any(|it| it.unfences > 0), "no unfence: {runs:?}");
    assert!(runs.iter().any(|it| it.forced > 0), "no forced promotion: {runs:?}");
    run_all_with(&Options { disks_fill: true, ..options.clone() }, " --mirrors --full-disks", 0..4);
    let options = Options { changes_members: true, has_mistakes: true, ..options };
    run_all_with(&options, " --mirrors --members", 0..2);
}

#[test]
fn regression_seeds_are_correct() {
    run_all(REGRESSIONS.into_iter());
}

#[test]
fn a_seed_determines_the_trace() {
    for seed in 2..12 {
        let options = Options {
            uses_keyspace: (6..9).contains(&seed),
            has_tenants: seed == 10,
            has_mirrors: seed == 11,
            changes_policy: (9..11).contains(&seed),
            changes_members: seed == 2,
            has_mistakes: seed == 2,
            ..Options::default()
        };
        let hash =
            |()| run(seed, &options).map(|report| report.trace_hash).map_err(|error| error.to_string());
        let (first, second) = (hash(()), hash(()));
        assert!(first.is_ok(), "seed {seed}: {first:?}");
        assert_eq!(first, second, "seed {seed} ran differently the second time");
    }
}

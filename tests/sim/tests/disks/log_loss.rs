//! Damage in a log whose shards have peers: the start succeeds, and every shard that may have lost data knows
//! it.
//!
//! Segments are flipped, truncated, removed or unreadable. For every shard, the recovered entries must be
//! complete, or they must be a prefix and the standing must show that. If the standing names the last entry
//! of the log, that must be correct. After the shard has restored its lost entries, the next start must find
//! it whole, although the damage is still there.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, LaneId, NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_log::{Append, Lane, LaneConfig, OnDamage, OpenError, ReadError, RecoveredShard, Recovery};
use distribkv_raft::{Entry, HardState, Standing};

use crate::log_mem::{Bad, Files, MemEnv};

const DIR: &str = "/lane-0";
const BLOCK: usize = 4096;
/// The shards of the lane. The last one has no entries.
const SHARDS: u32 = 4;

fn config() -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: 4 * BLOCK as u64,
        batch_bytes_max: 2 * BLOCK,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 1 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: OnDamage::Lose((0..SHARDS).map(ShardId).collect()),
        planted: Planted::NONE,
    }
}

/// The contents of a disk, and its unreadable parts.
#[derive(Clone, Default)]
struct Disk {
    files: Files,
    bad: Bad,
}

impl Disk {
    fn of(env: &MemEnv) -> Self {
        Self { files: env.files(), bad: env.bad() }
    }

    fn env(self) -> MemEnv {
        let env = MemEnv::default();
        env.change(|files| *files = self.files);
        env.spoil(self.bad);
        env
    }

    fn file(&mut self, path: &Path) -> &mut Vec<u8> {
        self.files.get_mut(path).expect("the file exists")
    }

    fn without_blocks(mut self, blocks: &[Block]) -> Self {
        self.bad.blocks.extend(blocks.iter().cloned());
        self
    }
}

/// The recovered shards with their entries.
type Contents = Vec<(ShardId, RecoveredShard, Vec<Entry>)>;

struct Start {
    env: MemEnv,
    lane: Lane<MemEnv>,
    recovery: Recovery,
    contents: Contents,
}

fn start(disk: Disk) -> Result<Start, OpenError> {
    start_with(disk, config())
}

fn start_with(disk: Disk, config: LaneConfig) -> Result<Start, OpenError> {
    let env = disk.env();
    let its = env.clone();
    let opened = env.run(async move {
        let (lane, recovery) = Lane::open(its, Path::new(DIR), config).await?;
        let mut contents = Vec::new();
        for (shard, found) in &recovery.shards {
            let is_empty = found.first_index > found.last_index;
            let entries = if is_empty {
                Vec::new()
            } else {
                let read = lane.read(*shard, found.first_index, found.last_index, usize::MAX).await;
                read.expect("the recovered entries can be read")
            };
            contents.push((*shard, found.clone(), entries));
        }
        Ok::<_, OpenError>((lane, recovery, contents))
    });
    let (lane, recovery, contents) = opened?;
    let its = env.clone();
    let running = lane.clone();
    env.run(async move { distribkv_env::Env::spawn(&its, running.run()) });
    Ok(Start { env, lane, recovery, contents })
}

impl Start {
    fn append(&self, append: Append) {
        assert_eq!(self.lane.append(append), Ok(()));
        self.env.settle();
        assert_eq!(self.lane.completions().len(), 1, "every write completes at once in memory");
    }

    /// Stops the process in order, and returns the contents of the disk.
    fn end(self) -> Disk {
        self.lane.close();
        self.env.pass(2);
        self.env.kill();
        Disk::of(&self.env)
    }
}

fn entries(first: u64, lens: &[usize], term: u64) -> Vec<Entry> {
    let entry = |(&len, index): (&usize, u64)| Entry {
        index: Index(index),
        term: Term(term),
        data: Bytes::from(vec![b'a' + u8::try_from(index).unwrap_or(0); len]),
    };
    lens.iter().zip(first..).map(entry).collect()
}

fn appended(start: &Start, shard: u32, first: u64, lens: &[usize], term: u64) {
    let hard_state = Some(HardState { term: Term(term), vote: Some(NodeId(3)), commit: Index(first - 1) });
    let entries = entries(first, lens, term);
    start.append(Append { shard: ShardId(shard), number: first, hard_state, entries, ..Append::default() });
}

/// A sealed log of two processes and several segments. Shard 2 is idle after its first entries.
fn sealed() -> Disk {
    written(Start::end)
}

/// The same log without the last seal, so that nothing covers the last batch.
fn unsealed() -> Disk {
    written(|start| {
        start.env.kill();
        Disk::of(&start.env)
    })
}

fn written(end: fn(Start) -> Disk) -> Disk {
    let mut disk = Disk::default();
    for process in 0..2 {
        let start = start(disk).expect("the log is intact");
        let term = 1 + process;
        appended(&start, 0, 1 + 3 * process, &[10, 5], term);
        appended(&start, 1, 1 + 2 * process, &[5000], term);
        if process == 0 {
            appended(&start, 2, 1, &[9, 9], 1);
        }
        appended(&start, 0, 3 + 3 * process, &[3000], term);
        appended(&start, 1, 2 + 2 * process, &[7], term);
        disk = if process == 0 { start.end() } else { end(start) };
    }
    disk
}

/// Whether the first list is a prefix of the second.
fn is_prefix(some: &[Entry], whole: &[Entry]) -> bool {
    some.len() <= whole.len() && some.iter().zip(whole).all(|(a, b)| a == b)
}

/// Checks the recovery from a damaged disk, the next start, and the start after a repair. Returns whether
/// anything was lost.
fn check(damaged: Disk, whole: &Contents, what: &str) -> bool {
    let found = start(damaged).unwrap_or_else(|error| panic!("{what}: {error}"));
    let mut has_lost = false;
    for (shard, whole_shard, whole_entries) in whole {
        let seen = found.contents.iter().find(|(id, ..)| id == shard);
        let (recovered, entries) =
            seen.map(|(_, recovered, entries)| (recovered.clone(), &entries[..])).unwrap_or_default();
        let standing = recovered.standing.unwrap_or_default();
        assert!(is_prefix(entries, whole_entries), "{what}: shard {shard}: {entries:?}");
        let is_all = entries.len() == whole_entries.len();
        let knows_votes = recovered.hard_state.term == whole_shard.hard_state.term;
        match standing {
            Standing::Whole => {
                assert!(is_all && knows_votes, "{what}: shard {shard} has lost data without knowing it")
            }
            Standing::Damaged { last_index, last_term } => {
                let last = whole_entries.last().map(|last| (last.index, last.term));
                assert_eq!(Some((last_index, last_term)), last, "{what}: shard {shard}");
                assert!(knows_votes, "{what}: shard {shard}");
            }
            Standing::Forgetful { told, .. } => assert_eq!(told, None, "{what}: shard {shard}"),
        }
        has_lost |= standing != Standing::Whole;
    }
    assert!(!has_lost || !found.recovery.damages.is_empty(), "{what}: data was lost, but no damage reported");
    let second = start(Disk::of(&found.env)).unwrap_or_else(|error| panic!("{what}: second start: {error}"));
    assert_eq!(second.recovery.survivors, [], "{what}: the second start must not report the damage again");
    let known = |contents: &Contents| -> Vec<_> {
        let of = |(shard, recovered, entries): &(ShardId, RecoveredShard, Vec<Entry>)| {
            (*shard, recovered.hard_state, recovered.standing, entries.clone())
        };
        contents.iter().map(of).collect()
    };
    assert_eq!(
        known(&second.contents),
        known(&found.contents),
        "{what}: the second start must recover the same state"
    );
    repaired(second, whole, what);
    has_lost
}

/// Restores the lost entries of each shard. The next start must find everything, although the damage is still
/// there.
fn repaired(start_: Start, whole: &Contents, what: &str) {
    for (shard, whole_shard, whole_entries) in whole {
        let held = start_.contents.iter().find(|(id, ..)| id == shard).map_or(0, |(.., held)| held.len());
        let append = Append {
            shard: *shard,
            number: 1,
            hard_state: Some(whole_shard.hard_state),
            standing: Some(Standing::Whole),
            entries: whole_entries[held..].to_vec(),
            ..Append::default()
        };
        start_.append(append);
    }
    let third = start(start_.end()).unwrap_or_else(|error| panic!("{what}: start after the repair: {error}"));
    for (shard, whole_shard, whole_entries) in whole {
        let seen = third.contents.iter().find(|(id, ..)| id == shard);
        let (_, recovered, entries) = seen.unwrap_or_else(|| panic!("{what}: shard {shard} is missing"));
        assert_eq!(entries, whole_entries, "{what}: shard {shard}");
        assert_eq!(recovered.hard_state, whole_shard.hard_state, "{what}: shard {shard}");
        assert_eq!(recovered.standing, Some(Standing::Whole), "{what}: shard {shard}");
    }
}

fn segments(disk: &Disk) -> Vec<PathBuf> {
    disk.files.keys().filter(|path| path.to_string_lossy().contains("seg-")).cloned().collect()
}

fn whole(disk: &Disk) -> Contents {
    start(disk.clone()).expect("the log is intact").contents
}

#[test]
fn a_start_skips_a_flipped_bit_and_marks_the_affected_shards() {
    let disk = sealed();
    let whole = whole(&disk);
    let mut lost = 0;
    for path in segments(&disk) {
        let bytes = disk.files.get(&path).map_or(0, Vec::len);
        for at in (0..bytes).step_by(37) {
            let mut flipped = disk.clone();
            flipped.file(&path)[at] ^= 1 << (at % 8);
            lost += usize::from(check(flipped, &whole, &format!("byte {at} of {}", path.display())));
        }
    }
    assert!(lost > 100, "only {lost} flipped bits caused a loss");
}

#[test]
fn a_start_skips_a_missing_or_truncated_segment_and_marks_the_affected_shards() {
    let disk = sealed();
    let whole = whole(&disk);
    for path in segments(&disk) {
        let mut left = disk.clone();
        left.files.remove(&path);
        check(left, &whole, &format!("without {}", path.display()));
        for blocks in 0..4 {
            let mut short = disk.clone();
            short.file(&path).truncate(blocks * BLOCK);
            check(short, &whole, &format!("{} cut to {blocks} blocks", path.display()));
        }
    }
}

#[test]
fn two_damaged_places_are_handled_together() {
    let disk = sealed();
    let whole = whole(&disk);
    let places: Vec<(PathBuf, usize)> = segments(&disk)
        .into_iter()
        .flat_map(|path| (0..4).map(move |block| (path.clone(), block * BLOCK + 20)))
        .collect();
    for (first, second) in places.iter().flat_map(|a| places.iter().map(move |b| (a, b))) {
        let mut flipped = disk.clone();
        for (path, at) in [first, second] {
            flipped.file(path)[*at] ^= 1;
        }
        check(flipped, &whole, &format!("{first:?} and {second:?}"));
    }
}

#[test]
fn damage_before_the_seal_is_not_blamed_on_the_next_segment() {
    let first = start(Disk::default()).expect("the lane is new");
    (1..=2).for_each(|index| appended(&first, 0, index, &[10], 1));
    let disk = first.end();
    let path = segments(&disk).remove(0);
    let mut disk = zeroed(disk, &[(path.clone(), 2)]);
    for _ in 0..3 {
        let again = start(disk).expect("the start skips the damage");
        assert_eq!(again.recovery.damages.iter().map(|damage| &damage.file).collect::<Vec<_>>(), [&path]);
        disk = again.end();
    }
}

/// Overwrites these blocks with zeros.
fn zeroed(mut disk: Disk, blocks: &[Block]) -> Disk {
    blocks.iter().for_each(|(path, block)| disk.file(path)[block * BLOCK..][..BLOCK].fill(0));
    disk
}

#[test]
fn no_run_of_zeros_is_overlooked() {
    let idle = written(|start| {
        start.env.pass(20);
        start.env.kill();
        Disk::of(&start.env)
    });
    // The last batch is carried over, and the process ends before it seals it.
    let restarted = Disk::of(&start(unsealed()).expect("the log is intact").env);
    for (disk, log) in [(sealed(), "stopped"), (idle, "idle"), (restarted, "restarted")] {
        let (whole, all) = (whole(&disk), blocks(&disk));
        for run in (1..=all.len()).flat_map(|len| all.windows(len)) {
            check(zeroed(disk.clone(), run), &whole, &format!("{log}: zeros in {run:?}"));
        }
    }
}

#[test]
fn blank_or_swapped_segments_are_detected_without_reach_marks() {
    let mut disk = sealed();
    let whole = whole(&disk);
    disk.files.retain(|path, _| !path.to_string_lossy().contains("reach-"));
    assert!(!check(disk.clone(), &whole, "no marks"));
    let all = segments(&disk);
    for (at, path) in all.iter().enumerate() {
        let blank = zeroed(disk.clone(), &blocks(&disk)[4 * at..]);
        assert!(check(blank.clone(), &whole, &format!("zeros from {path:?} on")));
        assert!(start_with(blank, LaneConfig { damage: OnDamage::Stop, ..config() }).is_err());
        for other in &all[..at] {
            let mut swapped = disk.clone();
            swapped.file(path).clone_from(&disk.files[other]);
            swapped.file(other).clone_from(&disk.files[path]);
            check(swapped, &whole, &format!("{path:?} and {other:?} swapped"));
        }
    }
    disk.file(&all[0])[9] ^= 1;
    assert!(!check(disk, &whole, "a damaged header above valid batches"));
}

#[test]
fn a_lane_that_is_never_idle_is_marked_too() {
    let roomy = LaneConfig { segment_bytes: 256 * BLOCK as u64, ..config() };
    let running = start_with(Disk::default(), roomy).expect("the lane is new");
    for index in 1..=60 {
        appended(&running, 0, index, &[10], 1);
        running.env.pass(5);
    }
    let mut disk = Disk::of(&running.env);
    let whole = whole(&disk);
    let path = segments(&disk).remove(0);
    disk.file(&path)[38 * BLOCK..].fill(0);
    assert!(check(disk, &whole, "the batches of the last 110 ms are zeros"));
}

#[test]
fn a_damaged_segment_is_kept_until_every_shard_is_whole() {
    let disk = sealed();
    let whole = whole(&disk);
    let path = Path::new(DIR).join("seg-0000000000000001.log");
    let mut damaged = disk.clone();
    damaged.file(&path)[BLOCK + 60] ^= 1;
    let start = start(damaged).expect("the start skips the damage");
    let is_there = |start: &Start| start.env.files().contains_key(&path);
    // Although all entries are released, the segment must stay until every shard is repaired.
    for (shard, recovered, _) in &whole {
        let last = recovered.terms.last().map_or(Term(1), |(_, term)| *term);
        let restart = Some((recovered.last_index, last));
        start.append(Append { shard: *shard, number: 1, restart, ..Append::default() });
    }
    start.env.pass(50);
    assert!(is_there(&start), "the segment was removed before its shards are repaired");
    for shard in (0..SHARDS).map(ShardId) {
        let hard_state = Some(HardState { term: Term(9), ..HardState::default() });
        let standing = Some(Standing::Whole);
        start.append(Append { shard, number: 2, hard_state, standing, ..Append::default() });
    }
    start.env.pass(50);
    assert!(!is_there(&start), "the segment was not removed after the repair");
}

/// A block, as its file and its number.
type Block = (PathBuf, usize);

/// All blocks of all segments.
fn blocks(disk: &Disk) -> Vec<Block> {
    segments(disk).into_iter().flat_map(|path| (0..4).map(move |block| (path.clone(), block))).collect()
}

/// All pairs of blocks.
fn pairs(disk: &Disk) -> Vec<(Block, Block)> {
    let all = blocks(disk);
    all.iter().flat_map(|first| all.iter().map(move |second| (first.clone(), second.clone()))).collect()
}

/// Unlike a flipped bit, an unreadable block is detected even in the last batch of a log without a seal.
#[test]
fn a_start_skips_an_unreadable_block_and_marks_the_affected_shards() {
    for (disk, log) in [(sealed(), "sealed"), (unsealed(), "unsealed")] {
        let whole = whole(&disk);
        let mut lost = 0;
        for block in blocks(&disk) {
            let what = format!("{log}: {block:?} cannot be read");
            lost += usize::from(check(disk.clone().without_blocks(&[block]), &whole, &what));
        }
        assert!(lost > 5, "{log}: only {lost} blocks caused a loss");
        for path in segments(&disk) {
            let mut unopened = disk.clone();
            unopened.bad.files.insert(path.clone());
            check(unopened, &whole, &format!("{log}: {} cannot be opened", path.display()));
        }
    }
}

/// An unreadable block may have held the proof that a batch in the other damaged place was durable.
#[test]
fn an_unreadable_block_and_a_second_damage_are_handled_together() {
    for disk in [sealed(), unsealed()] {
        let whole = whole(&disk);
        for (first, second) in pairs(&disk) {
            let what = format!("{first:?} and {second:?} cannot be read");
            check(disk.clone().without_blocks(&[first, second]), &whole, &what);
        }
    }
    let disk = sealed();
    let whole = whole(&disk);
    for (unread, (path, block)) in pairs(&disk) {
        let what =
            format!("{unread:?} cannot be read, and a bit is flipped in block {block} of {}", path.display());
        let mut damaged = disk.clone().without_blocks(&[unread]);
        damaged.file(&path)[block * BLOCK + 20] ^= 1;
        check(damaged, &whole, &what);
    }
}

/// Blocks after the end of the log were never written. Only for the first of them is it unknown whether it
/// held a batch.
#[test]
fn only_the_first_unreadable_block_after_the_log_counts_as_a_loss() {
    for disk in [sealed(), unsealed()] {
        let whole = whole(&disk);
        let is_unused = |(path, block): &Block| {
            disk.files[path][block * BLOCK..(block + 1) * BLOCK].iter().all(|byte| *byte == 0)
        };
        let unused: Vec<_> = blocks(&disk)
            .into_iter()
            .rev()
            .take_while(|block| block.1 == 0 || is_unused(block))
            .filter(is_unused)
            .collect();
        assert!(unused.len() > 2, "{unused:?}");
        for block in &unused {
            let is_first = block.1 == 1 || !is_unused(&(block.0.clone(), block.1 - 1));
            let bad = disk.clone().without_blocks(std::slice::from_ref(block));
            let carried = |disk: &Disk| start(disk.clone()).map(|start| start.recovery.carried);
            let before = carried(&disk).expect("the log is intact");
            assert_eq!(
                carried(&bad).ok(),
                Some(before),
                "{block:?}: the last batch must be carried over as before"
            );
            assert_eq!(check(bad, &whole, &format!("{block:?}")), is_first, "{block:?} of {unused:?}");
        }
    }
}

/// Without peers, the start fails at an unreadable block, and the error names its position.
#[test]
fn without_peers_an_unreadable_block_stops_the_start() {
    let alone = LaneConfig { damage: OnDamage::Stop, ..config() };
    let disk = unsealed();
    for block in blocks(&disk) {
        let bad = disk.clone().without_blocks(std::slice::from_ref(&block));
        let what = format!("{block:?}");
        let is_known = check(bad.clone(), &whole(&disk), &what);
        match start_with(bad, alone.clone()).map(|start| start.recovery) {
            Ok(recovery) => assert!(!is_known && recovery.damages.is_empty(), "{what}"),
            Err(error) => {
                let at = block.1 * BLOCK;
                let text = error.to_string();
                let begins = format!("{} is damaged at byte {at}: the disk", block.0.display());
                assert!(text.starts_with(&begins) && text.ends_with("; nothing was changed"), "{text}");
                assert!(text.contains("does not give it back: Input/output error (os error 5)"), "{text}");
            }
        }
    }
}

/// If the node's identity records that the lane existed, a missing lane is a loss. Its shards must be
/// forgetful from the first start on, even if that process is killed at once.
#[test]
fn a_missing_lane_is_not_taken_for_a_new_one() {
    let had = LaneConfig { was_there: true, ..config() };
    let mut disk = Disk::default();
    for process in 0..3 {
        let start = start_with(disk, had.clone()).expect("a loss does not stop a lane with peers");
        for shard in (0..SHARDS).map(ShardId) {
            let standing = start.recovery.shards.get(&shard).and_then(|of| of.standing);
            assert!(
                matches!(standing, Some(Standing::Forgetful { .. })),
                "process {process}, {shard}: {standing:?}"
            );
        }
        start.env.kill();
        disk = Disk::of(&start.env);
    }
    assert!(start(Disk::default()).expect("the lane is new").recovery.shards.is_empty());
    let alone = start_with(Disk::default(), LaneConfig { damage: OnDamage::Stop, ..had });
    assert!(alone.is_err_and(|error| error.to_string().ends_with("; nothing was changed")));
}

#[test]
fn a_read_that_succeeds_on_retry_is_no_damage() {
    let disk = sealed();
    let whole = whole(&disk);
    let once = Disk { bad: Bad { reads: 1, ..Bad::default() }, ..disk.clone() };
    assert!(!check(once, &whole, "one read fails"));
    let path = Path::new(DIR).join("seg-0000000000000001.log");
    let read = |bad: Bad| {
        let env = disk.clone().env();
        let its = env.clone();
        env.run(async move {
            let (lane, _) = Lane::open(its.clone(), Path::new(DIR), config()).await?;
            its.spoil(bad);
            Ok::<_, OpenError>(lane.read(ShardId(0), Index(1), Index(1), usize::MAX).await)
        })
    };
    let bad = Bad { blocks: [(path.clone(), 1)].into(), ..Bad::default() };
    match read(bad).expect("the log is intact") {
        Err(ReadError::Damaged(damage)) => assert_eq!((damage.file, damage.offset), (path, BLOCK as u64)),
        other => panic!("{other:?}"),
    }
    let once = read(Bad { reads: 1, ..Bad::default() }).expect("the log is intact");
    assert_eq!(once.expect("the retry succeeds"), whole[0].2[..1]);
}

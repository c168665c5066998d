//! The scrubber reads a lane's sealed segments while the lane runs, and finds damage that no other read would
//! notice.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, LaneId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_log::format::batch::SegmentId;
use distribkv_log::format::segment::segment_name;
use distribkv_log::{Append, DamageNews, Lane, LaneConfig, ReadError, ScrubStep, SegmentScrub, TableRef};
use distribkv_raft::Entry;

use crate::log_mem::{Bad, MemEnv};

const DIR: &str = "/lane-0";
const BLOCK: usize = 4096;
const SHARD: ShardId = ShardId(0);

fn config() -> LaneConfig {
    LaneConfig {
        damage: distribkv_log::OnDamage::Stop,
        lane: LaneId(0),
        segment_bytes: 8 * BLOCK as u64,
        batch_bytes_max: 3 * BLOCK,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 1 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        planted: Planted::NONE,
    }
}

/// A running lane with several full segments.
fn lane() -> (MemEnv, Lane<MemEnv>) {
    let env = MemEnv::default();
    let its = env.clone();
    let opened = env.run(async move { Lane::open(its, Path::new(DIR), config()).await });
    let (lane, _) = opened.expect("a new lane");
    let running = lane.clone();
    distribkv_env::Env::spawn(&env, async move { running.run().await });
    for index in 1..=20 {
        let data = Bytes::from(vec![b'a'; 5000]);
        let entries = vec![Entry { index: Index(index), term: Term(1), data }];
        let append = Append { shard: SHARD, number: index, entries, ..Append::default() };
        assert_eq!(lane.append(append), Ok(()));
        env.settle();
        assert_eq!(lane.completions().len(), 1, "every write completes at once in memory");
    }
    (env, lane)
}

/// Scrubs a segment until there is a result.
fn outcome(env: &MemEnv, mut scrub: SegmentScrub<MemEnv>) -> ScrubStep {
    env.run(async move {
        loop {
            match scrub.step().await {
                ScrubStep::Bytes(_) => {}
                looked => return looked,
            }
        }
    })
}

#[test]
fn every_batch_of_a_sealed_segment_is_scrubbed() {
    let (env, lane) = lane();
    let ended = lane.scrubs().len();
    assert!(ended >= 3, "only {ended} segments are full");
    for scrub in lane.scrubs() {
        let looked = outcome(&env, scrub);
        assert!(matches!(looked, ScrubStep::Whole(bytes) if bytes > BLOCK as u64), "{looked:?}");
    }
    let path = Path::new(DIR).join(segment_name(SegmentId(1)));
    let flip = |byte: usize| {
        env.change(|files| files.get_mut(&path).expect("the segment exists")[byte] ^= 4);
    };
    // The header of the segment, and the header and the entry of its first and third batches.
    let (first, third) = (BLOCK, 5 * BLOCK);
    let flips =
        [(0, 9), (first, first + 25), (first, first + 4500), (third, third + 3), (third, third + 700)];
    for (at, byte) in flips {
        flip(byte);
        let looked = outcome(&env, lane.scrubs().remove(0));
        let ScrubStep::Damaged(damage) = looked else { panic!("byte {byte}: {looked:?}") };
        assert_eq!((damage.file, damage.offset), (path.clone(), at as u64), "byte {byte}");
        flip(byte);
    }
    let before = env.files();
    assert!(matches!(outcome(&env, lane.scrubs().remove(0)), ScrubStep::Whole(_)));
    assert!(env.files() == before, "a scrub must not change the files");
    env.kill();
}

#[test]
fn an_unreadable_block_is_reported_with_its_position() {
    let (env, lane) = lane();
    let path = Path::new(DIR).join(segment_name(SegmentId(1)));
    for block in 0..7 {
        env.spoil(Bad { blocks: [(path.clone(), block)].into(), ..Bad::default() });
        let looked = outcome(&env, lane.scrubs().remove(0));
        let ScrubStep::Unread(damage) = looked else { panic!("block {block}: {looked:?}") };
        assert_eq!((damage.file, damage.offset), (path.clone(), (block * BLOCK) as u64));
    }
    env.spoil(Bad { files: [path.clone()].into(), ..Bad::default() });
    assert!(matches!(outcome(&env, lane.scrubs().remove(0)), ScrubStep::Unread(_)));
    // A block after the last batch, and a read that succeeds on retry.
    let harmless = [Bad { blocks: [(path, 7)].into(), ..Bad::default() }, Bad { reads: 1, ..Bad::default() }];
    for bad in harmless {
        env.spoil(bad);
        assert!(matches!(outcome(&env, lane.scrubs().remove(0)), ScrubStep::Whole(_)));
    }
    env.kill();
}

#[test]
fn a_released_segment_is_not_reported() {
    let (env, lane) = lane();
    let ended = lane.scrubs().len();
    let scrub = lane.scrubs().remove(0);
    assert_eq!(lane.release(SHARD, Index(15), Term(1)), Ok(()));
    env.pass(50);
    assert!(lane.scrubs().len() < ended, "the first segments must be removed");
    assert!(matches!(outcome(&env, scrub), ScrubStep::Released));
}

/// The damage of a segment is counted once, however often and in whichever place it is found. It ends with
/// the removal of the segment, which its shards bring about by releasing their entries.
#[test]
fn damage_is_counted_once_and_ends_with_its_segment() {
    let (env, lane) = lane();
    let counts = |lane: &Lane<MemEnv>| (lane.status().damages_found, lane.status().damages_ended);
    assert_eq!((counts(&lane), lane.pinning(usize::MAX)), ((0, 0), Vec::new()));
    let path = Path::new(DIR).join(segment_name(SegmentId(1)));
    for byte in [BLOCK + 25, 5 * BLOCK + 700] {
        env.change(|files| files.get_mut(&path).expect("the segment exists")[byte] ^= 4);
    }
    let ScrubStep::Damaged(first) = outcome(&env, lane.scrubs().remove(0)) else {
        panic!("the first batch is damaged")
    };
    let reading = lane.clone();
    let read = env.run(async move { reading.read(SHARD, Index(3), Index(3), 1 << 20).await });
    let Err(ReadError::Damaged(third)) = read else { panic!("the third batch is damaged: {read:?}") };
    assert_ne!(first.offset, third.offset);
    let scrubs = lane.scrubs().len();
    assert_eq!(
        [&third, &first, &third].map(|damage| lane.note_damage(damage)),
        [DamageNews::New, DamageNews::Known, DamageNews::Known]
    );
    assert_eq!((counts(&lane), lane.status().damaged), ((1, 0), 1));
    assert_eq!((lane.scrubs().len(), lane.pinning(usize::MAX)), (scrubs - 1, vec![SHARD]));
    assert_eq!(lane.release(SHARD, Index(15), Term(1)), Ok(()));
    env.pass(50);
    assert_eq!((counts(&lane), lane.status().damaged), ((1, 1), 0));
    assert_eq!((lane.note_damage(&first), lane.pinning(usize::MAX)), (DamageNews::Elsewhere, Vec::new()));
    env.kill();
}

/// The file of a released segment is recycled, unless it was damaged: a bad block would otherwise be found
/// again at a position where the log has not written yet.
#[test]
fn a_damaged_segment_is_not_recycled() {
    for is_damaged in [false, true] {
        let (env, lane) = lane();
        if is_damaged {
            let path = Path::new(DIR).join(segment_name(SegmentId(1)));
            env.change(|files| files.get_mut(&path).expect("the segment exists")[5 * BLOCK + 700] ^= 4);
            let ScrubStep::Damaged(damage) = outcome(&env, lane.scrubs().remove(0)) else {
                panic!("the batch is damaged")
            };
            assert_eq!(lane.note_damage(&damage), DamageNews::New);
        }
        // Releases just enough entries that only the first segment is unneeded.
        assert_eq!(lane.release(SHARD, Index(3), Term(1)), Ok(()));
        env.pass(50);
        let unnamed = Path::new(DIR).join(segment_name(SegmentId(1)));
        assert_eq!(
            env.files().contains_key(&unnamed),
            !is_damaged,
            "only an undamaged file must be kept for recycling"
        );
        env.kill();
    }
}

/// A table is marked as doubtful until it is replaced.
#[test]
fn a_doubt_ends_with_the_replacement_of_its_table() {
    let table = |generation: u64| TableRef {
        generation,
        index: Index(generation),
        term: Term(1),
        bytes: 8192,
        footer_checksum: 7,
    };
    for replaced in [false, true] {
        let (env, lane) = lane();
        let (switching, doubting) = (lane.clone(), lane.clone());
        let switched = env.run(async move { switching.switch_table(SHARD, table(5)).await });
        assert_eq!(switched, Some(()));
        doubting.doubt_table(SHARD);
        if replaced {
            let switching = lane.clone();
            assert_eq!(env.run(async move { switching.switch_table(SHARD, table(6)).await }), Some(()));
        }
        env.pass(50);
        env.kill();
        let its = env.clone();
        let opened = env.run(async move { Lane::open(its, Path::new(DIR), config()).await });
        let (_, recovery) = opened.expect("the lane is intact");
        assert_eq!(recovery.doubted.contains(&SHARD), !replaced);
    }
}

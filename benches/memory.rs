//! The memory overhead of a memtable: the growth of the process compared to the size of keys and values.
//!
//! ```text
//! cargo bench --bench memory -- --keys 1000000 --bytes 256
//! ```
//!
//! Puts with random keys are applied to the state machine of one shard, with the allocator of `kvserver`.
//! Each command is decoded from a buffer of its own that is freed afterwards, like a log entry in a node, so
//! the result includes the memory that the allocator retains. Then every key is overwritten once, to include
//! the fragmentation that changes cause.

#[allow(dead_code, reason = "each benchmark uses only a part of the module")]
#[path = "support/inputs.rs"]
mod inputs;

use bytes::Bytes;
use clap::Parser;
use distribkv_base::ids::ShardId;
use distribkv_env::os::heap;
use distribkv_state::kv::{Base, Command, Config, KvState, Limits};

use inputs::{KEY_BYTES, Numbers, put_command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures the memory overhead of a memtable.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Number of keys, of 16 bytes each.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Size of a value in bytes.
    #[arg(long, default_value_t = 256)]
    bytes: usize,
    /// Seed of the random keys and values.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Passed by `cargo bench`, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

const MIB: u64 = 1 << 20;

/// The part of the target that does not depend on the size of keys and values.
const FIXED_BYTES: u64 = 64 * MIB;

fn main() {
    heap::keep();
    let args = Args::parse();
    let mut state = KvState::new(Config::new(ShardId(0), Limits::DEFAULT));
    let before = resident_bytes();
    put_all(&mut state, &args, 0);
    report("put once", &state, before);
    put_all(&mut state, &args, 1);
    report("put twice", &state, before);
    assert_eq!(state.keys(), args.keys, "the random keys are not unique");
}

/// Puts every key. Values are one byte shorter than in the previous round: with the same length they would be
/// stored in place.
fn put_all(state: &mut KvState, args: &Args, round: u64) {
    let mut keys = Numbers(args.seed);
    let mut values = Numbers(args.seed ^ (round + 1) << 32);
    for _ in 0..args.keys {
        let (key, value) = (keys.bytes(KEY_BYTES), values.bytes(args.bytes.saturating_sub(round as usize)));
        let mut entry = Vec::new();
        put_command(&key, &value).encode(&mut entry);
        let command = Command::decode(Bytes::from(entry)).expect("a command that was just encoded");
        let applied = state.apply(state.applied().next(), &command, &Base::default());
        assert!(applied.is_ok(), "a Put within the limits: {applied:?}");
    }
}

fn report(what: &str, state: &KvState, before: u64) {
    let (grown, data) = (resident_bytes().saturating_sub(before), state.bytes());
    let ratio = |bytes: u64| bytes as f64 / data.max(1) as f64;
    let target = data + data / 2 + FIXED_BYTES;
    println!(
        "{what}: {} keys, {data} bytes with their values; the process grew by {grown} bytes, {:.3} times \
         that; the memtable reports {} bytes, {:.3} times; {} the target of {target} bytes ({:.2} of it)",
        state.keys(),
        ratio(grown),
        state.memtable_bytes(),
        ratio(state.memtable_bytes() as u64),
        if grown <= target { "within" } else { "ABOVE" },
        grown as f64 / target as f64,
    );
}

/// The resident memory of this process, including shared pages of its program.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux provides this file");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.expect("a running process has resident memory") * 1024
}

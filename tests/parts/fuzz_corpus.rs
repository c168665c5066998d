//! Replays the corpus of the fuzz targets in `tests/fuzz`, which covers the known code paths and past
//! failures.

use std::path::Path;

use distribkv_cluster::members::Catalog;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::Command;

use crate::targets;

/// The maximum size of all inputs together, because they are stored in the repository.
const CORPUS_BYTES_MAX: u64 = 200 << 10;

fn replay(target: &str, run: fn(&[u8])) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus").join(target);
    let entries = std::fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("the entry can be read").path()).collect();
    paths.sort();
    assert!(paths.len() >= 5, "{} inputs of {target}", paths.len());
    for path in paths {
        println!("{}", path.display());
        run(&std::fs::read(&path).expect("the input can be read"));
    }
}

#[test]
fn policies_and_tokens_are_replayed() {
    replay("access", targets::access::access);
}

#[test]
fn archives_are_replayed() {
    replay("archive", targets::archive::run);
}

#[test]
fn segments_are_replayed() {
    replay("segment", targets::segment);
}

#[test]
fn tables_are_replayed() {
    replay("table", targets::table);
}

#[test]
fn keyspace_commands_are_replayed() {
    replay("keyspace", targets::keyspace::run);
}

#[test]
fn manifests_are_replayed() {
    replay("manifest", targets::manifest);
}

#[test]
fn peer_frames_are_replayed() {
    replay("peer_frame", targets::peer_frame);
}

#[test]
fn grpc_frames_are_replayed() {
    replay("grpc_frame", targets::grpc_frame);
}

#[test]
fn etcd_requests_are_replayed() {
    replay("etcd_request", targets::etcd_request::run);
}

#[test]
fn etcd_snapshots_are_replayed() {
    replay("etcd_snapshot", targets::etcd_snapshot::run);
}

#[test]
fn gateway_requests_are_replayed() {
    replay("gateway", targets::gateway::run);
}

#[test]
fn http1_requests_are_replayed() {
    replay("http1", targets::http1);
}

#[test]
fn http2_connections_are_replayed() {
    replay("http2", targets::http2);
}

/// The fuzzers would hardly find these formats by themselves.
#[test]
fn the_inputs_for_created_keyspaces_hold_with_any_flipped_bit() {
    let policy: &[u8] = include_bytes!("../fuzz/corpus/access/tenants");
    let commands: &[u8] = include_bytes!("../fuzz/corpus/keyspace/import");
    assert!(Policy::decode(policy).is_ok_and(|policy| !policy.tenants.is_empty()));
    assert!(
        Command::decode(commands[1..=commands[0].into()].into()).is_ok_and(|import| import.check().is_ok())
    );
    assert!(Catalog::decode(include_bytes!("../fuzz/corpus/manifest/keyspaces")).is_some());
    for (input, run) in [(policy, targets::access::access as fn(&[u8])), (commands, targets::keyspace::run)] {
        for bit in 0..8 * input.len() {
            let mut flipped = input.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            run(&flipped);
        }
    }
}

#[test]
fn the_corpus_is_small() {
    let mut dirs = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus")];
    let mut bytes = 0;
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir)
            .expect("the corpus can be read")
            .map(|entry| entry.expect("the entry exists"))
        {
            let found = entry.metadata().expect("the entry exists");
            if found.is_dir() { dirs.push(entry.path()) } else { bytes += found.len() }
        }
    }
    assert!(
        bytes > 0 && bytes <= CORPUS_BYTES_MAX,
        "the corpus has {bytes} bytes: reduce it with `cargo fuzz cmin`"
    );
}

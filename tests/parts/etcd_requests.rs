//! The decoder of etcd requests, with damaged and with extreme messages.

use distribkv_client::wire::etcdserverpb as pb;
use distribkv_edge::etcd_request_of;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use prost::Message as _;

use crate::targets::etcd_request::run;
use pb::request_op::Request;

fn corpus() -> Vec<Vec<u8>> {
    let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuzz/corpus/etcd_request"));
    let files = dir.expect("the corpus exists").flatten();
    let mut inputs: Vec<_> = files.map(|file| std::fs::read(file.path()).expect("a readable file")).collect();
    inputs.sort();
    inputs
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5000, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn damaged_messages_are_refused_or_fit_for_the_log(
        mut input in select(corpus()),
        changes in prop::collection::vec(any::<(Index, u8)>(), 0..3),
    ) {
        for (at, byte) in changes {
            *at.get_mut(&mut input) = byte;
        }
        run(&input);
    }
}

/// A Txn that repeats one operation.
fn txn(request: Request, times: usize) -> pb::TxnRequest {
    pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(request) }; times], ..Default::default() }
}

fn delete() -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() })
}

#[test]
fn deep_nesting_is_refused_or_fit_for_the_log() {
    let mut nested = txn(delete(), 1);
    for depth in 1..=60 {
        let message = nested.encode_to_vec();
        run(&message);
        let outcome = etcd_request_of("Txn", message.into());
        assert_eq!(outcome.is_ok(), depth <= 50, "depth {depth}: {:?}", outcome.err());
        nested = txn(Request::RequestTxn(nested), 1);
    }
}

#[test]
fn wide_nesting_is_refused_before_it_is_decoded() {
    let wide = txn(Request::RequestTxn(txn(Request::RequestTxn(txn(delete(), 40)), 40)), 40);
    let status = etcd_request_of("Txn", wide.encode_to_vec().into()).expect_err("64,000 operations");
    assert!(status.error().message.contains("more fields"), "{status}");
}

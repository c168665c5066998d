//! Audits of complete runs whose server loses its keys at the end.

use std::sync::Arc;

use distribkv_client::wire::v1;

use crate::audit::{Auditor, Recorder};
use crate::engine::shared::Shared;
use crate::protocol::method::Method;
use crate::protocol::routing::Routing;
use crate::testing::engine_tests::{run, settings};
use crate::testing::server::{Fault, TestServer};
use crate::workload::Op;
use crate::workload::engine_thread::EngineThread;

#[tokio::test]
async fn the_final_reads_find_a_loss_with_each_target() {
    for target in ["kv", "pipeline", "batch", "clerk", "etcd"] {
        let server = TestServer::faulty(Fault::LoseAllAtRead).await;
        let line = format!("--target {target} --load --keys 50 --threads 2 --audit");
        let audit = run(&server, &line).await.total.audit.expect("--audit was given").json();
        assert_eq!(audit["violations_total"], 50, "{line}: {audit}");
        assert_eq!(audit["violations"][0]["kind"], "acknowledged write lost", "{line}: {audit}");
    }
}

/// The increments never reach the server, so only the final value is wrong.
#[tokio::test]
async fn a_long_run_is_recorded_to_its_end() {
    const INCREMENTS: u64 = 540_000;
    let server = TestServer::start().await;
    server.inspect(|inner| inner.revision = INCREMENTS);
    let settings = Arc::new(settings(&server.address, "--workload increment --keys 1 --audit"));
    let shared = Arc::new(Shared::new(Routing::any_of(&settings.endpoints)));
    let thread = EngineThread { number: 0, threads: 1 };
    let mut recorder = Recorder::new(&settings, thread, 2, &shared).expect("--audit was given");
    let auditor = Auditor::start(&settings, &shared, false).expect("a thread").expect("--audit was given");
    let op = Op::of(Method::Increment, 0, 0);
    // This call hangs during the whole run.
    recorder.begin(1, &op, b"sum");
    recorder.sending(1, b"");
    for revision in 1..=INCREMENTS {
        let call = u32::from(revision == INCREMENTS);
        if call == 0 {
            assert!(recorder.begin(call, &op, b"sum"));
            recorder.sending(call, b"");
        }
        let header = Some(v1::ResponseHeader { revision, ..Default::default() });
        let sum = v1::IncrementResponse { header, value: revision as i64, version: revision };
        let mut answer = Vec::new();
        v1::shard_outcome::Outcome::Increment(sum).encode(&mut answer);
        recorder.end(call, Ok(&answer), shared.now_ns());
        if revision % 20_000 == 0 {
            recorder.hand_over();
        }
    }
    recorder.finish();
    let audit = auditor.finish().await.json();
    assert_eq!(
        (&audit["operations"], &audit["violations_total"]),
        (&INCREMENTS.into(), &1.into()),
        "{audit}"
    );
    assert_eq!(audit["violations"][0]["kind"], "acknowledged write lost", "{audit}");
}

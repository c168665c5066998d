//! `kvctl member check-stop`.

use serde_json::{Value, json};

use crate::processes::{Cluster, QUICK_FLAGS};

#[tokio::test]
async fn a_member_may_stop_only_while_the_others_have_a_quorum() {
    let mut cluster = Cluster::new_elastic(3, &QUICK_FLAGS);
    for (id, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.node_mut(id).flags.extend([" --zone ", zone]);
    }
    cluster.start_all().await;
    cluster.kvctl("member check-stop 1 --wait").await.assert_prints(&["ok member 1 may stop"]);
    cluster.kvctl("member check-stop --zone b --wait").await.assert_prints(&["ok member 3 may stop"]);
    for (line, code, text) in [
        ("1 3", 1, "members 1,3 must not stop"),
        ("1 3 --wait", 1, "too few voters would remain"),
        ("--zone a", 1, "shard 0, shard 1"),
        ("--zone c", 2, "no member is known to be in zone"),
        ("absent", 2, "absent"),
        ("", 2, "Usage"),
    ] {
        cluster.kvctl(&format!("member check-stop {line}")).await.observe(code, text).expect(line);
    }

    cluster.kill(2);
    let mut waiting = cluster.start_kvctl("member check-stop 3 --wait");
    waiting.wait_for_line("would have no quorum: member 2 is down, stalled, full or not caught up").await;
    let exit = cluster.kvctl("--output json member check-stop 3").await.observe(1, "").expect("a refusal");
    let answer: Value = serde_json::from_str(&exit.output).expect("one object");
    assert_eq!((&answer["may_stop"], &answer["members"]), (&json!(false), &json!([3])), "{answer}");
    assert!(!waiting.has_exited(), "{}", waiting.output());
    cluster.start(2);
    waiting.wait_for_exit().await.assert_prints(&["ok member 3 may stop"]);

    cluster.kill(2);
    cluster.kill(3);
    cluster.kvctl_flags = "--timeout 2s".into();
    cluster.start_kvctl("member check-stop 1 --wait").wait_for_line("the system group has no leader").await;
}

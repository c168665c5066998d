//! The lock of the Clerk. A lock of an hour never expires in a test, so only a write can free it.

use std::time::Duration;

use distribkv::client::{Clerk, Credentials, Error, Lock, LockError, range_of_prefix};
use distribkv::wire::v1::{Condition, Operation, ScanRequest, TxnRequest};
use futures_lite::future::poll_once;
use tokio::time::sleep;

use crate::access::support::{add_users, as_root};
use crate::clerk_calls::connect;
use crate::long_calls::in_time;
use crate::processes::Cluster;
use crate::processes::wait::{observe, wait_until};

const KEY: &str = "jobs/{7}/lock";
const COUNTER: &str = "jobs/{7}/lock/.distribkv-lock";
const OLD_COUNTER: &str = "jobs/{7}/lock/token";
const STATE: &str = "jobs/{7}/state";
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

async fn start() -> (Cluster, Clerk) {
    let cluster = Cluster::quick(1).await;
    let clerk = connect(&cluster, None);
    (cluster, clerk)
}

async fn acquire(clerk: &Clerk, key: &str, ttl: Duration) -> Lock {
    in_time("acquiring", clerk.lock(key, ttl)).await.expect("a lock")
}

async fn value(clerk: &Clerk, key: &str) -> String {
    String::from_utf8_lossy(&clerk.get(key).await.expect("a get").kv.unwrap_or_default().value).into()
}

/// `tests/clients/test_recipes.py` compares this with `proto/lock.md`.
async fn example(clerk: &Clerk) -> Result<(), Box<dyn std::error::Error>> {
    let waiting = clerk.lock("jobs/{7}/lock", Duration::from_secs(30));
    let lock = tokio::time::timeout(Duration::from_secs(60), waiting).await??;
    tokio::select! {
        () = lock.lost() => println!("stopped"),
        () = tokio::time::sleep(Duration::from_millis(100)) => lock.put("jobs/{7}/state", "done").await?,
    }
    lock.release().await?;
    Ok(())
}

#[tokio::test]
async fn holders_exclude_each_other_and_their_tokens_rise() {
    let (_cluster, clerk) = start().await;
    let hold = async |clerk: Clerk| {
        let lock = acquire(&clerk, KEY, HOUR).await;
        assert_eq!(clerk.try_lock(KEY, HOUR).await.err(), Some(LockError::Busy));
        lock.put(STATE, format!("{} {}", value(&clerk, STATE).await, lock.token())).await.expect("a put");
        lock.release().await.expect("a release");
    };
    futures_lite::future::zip(hold(clerk.clone()), hold(clerk.clone())).await;
    let spawned = clerk.clone();
    let last = tokio::spawn(async move { acquire(&spawned, KEY, HOUR).await }).await.expect("no panic");
    let log = format!("{} {}", value(&clerk, STATE).await, last.token());
    let tokens = Vec::from_iter(log.split_whitespace().map(|it| it.parse::<u64>().expect("a token")));
    assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");

    std::thread::spawn(move || drop(last)).join().expect("a drop needs no runtime");
    example(&clerk).await.expect("the drop has released the lock");
    assert_eq!([value(&clerk, STATE).await, value(&clerk, KEY).await], ["done", ""]);
}

async fn queue(clerk: &Clerk) -> usize {
    let (start, end) = range_of_prefix(format!("{COUNTER}/queue/").as_bytes());
    let keys = clerk.scan(ScanRequest { start, end, ..Default::default() }).next().await.expect("a scan");
    keys.map_or(0, |keys| keys.len())
}

async fn wait_for_queue(clerk: &Clerk, length: usize) {
    wait_until("the queue has its length", async || observe(queue(clerk).await, |it| *it == length)).await;
}

#[tokio::test]
async fn waiters_get_the_lock_in_their_order_and_before_its_last_holder() {
    let (cluster, clerk) = start().await;
    let held = acquire(&clerk, KEY, HOUR).await;
    let mut waiters = Vec::new();
    for length in 1..=5 {
        let own = connect(&cluster, None);
        waiters.push(tokio::spawn(async move { acquire(&own, KEY, HOUR).await.token() }));
        wait_for_queue(&clerk, length).await;
    }
    waiters.remove(1).abort();
    held.release().await.expect("a release");
    let again = acquire(&clerk, KEY, HOUR).await;
    let mut tokens = Vec::new();
    for waiter in waiters {
        tokens.push(in_time("a waiter", waiter).await.expect("no panic"));
    }
    tokens.push(again.token());
    assert!(tokens.is_sorted(), "{tokens:?}");
    assert_eq!(queue(&clerk).await, 0);
}

#[tokio::test]
async fn no_key_in_the_queue_and_no_lack_of_its_permission_blocks_the_lock() {
    let (cluster, clerk) = start().await;
    for name in ["ffffffffffffffff-0000000000000000", "0000000000000000-0000000000000000", "-"] {
        clerk.put(format!("{COUNTER}/queue/{name}"), "").await.expect("it never expires");
        acquire(&clerk, KEY, HOUR).await.release().await.expect("a release");
    }
    add_users(&cluster).await;
    let grant = |access: &str, key: &str| format!("role grant-permission app {access} {key}");
    as_root(&cluster, &[&grant("readwrite", KEY), &grant("readwrite", COUNTER), "auth enable"]).await;
    let user = connect(&cluster, Some(Credentials::new("app", "app-secret")));
    // Without the old counter, the token could fall.
    let refused = in_time("acquiring", user.lock(KEY, HOUR)).await.expect_err("it lacks a permission");
    assert!(refused.to_string().contains(OLD_COUNTER), "{refused}");
    as_root(&cluster, &[&grant("read", OLD_COUNTER)]).await;
    let held = acquire(&user, KEY, HOUR).await;
    let (next, released) = futures_lite::future::zip(acquire(&user, KEY, HOUR), held.release()).await;
    assert!(released.is_ok() && next.is_held());
}

#[tokio::test]
async fn keys_and_tokens_follow_the_protocol() {
    let (_cluster, clerk) = start().await;
    for (key, ttl) in [("", HOUR), ("a}", HOUR), ("{}{a}", HOUR), (KEY, SECOND / 2), (KEY, 25 * HOUR)] {
        assert!(matches!(clerk.try_lock(key, ttl).await, Err(LockError::Invalid(_))), "{key} {ttl:?}");
    }
    for stored in ["", "+1", "9999999999999999999"] {
        clerk.put(COUNTER, stored).await.expect("a put");
        let refused = clerk.lock(KEY, HOUR).await;
        assert!(matches!(refused, Err(LockError::Invalid(text)) if text.contains("no token")), "{stored}");
    }
    for last in [0, 1_u64 << 50] {
        let put = clerk.put("plain/.distribkv-lock{plain}", last.to_string()).await.expect("a put");
        let token = acquire(&clerk, "plain", HOUR).await.token();
        assert!(token > last.max(put.header.expect("a header").revision), "{token}");
    }
    for longest in [format!("{{7}}{}", "k".repeat(4087)), "k".repeat(2044)] {
        acquire(&clerk, &longest, HOUR).await.release().await.expect("a release");
    }
}

#[tokio::test]
async fn the_old_counter_is_only_read() {
    let (_cluster, clerk) = start().await;
    let ignored = ["", "text", "-900000", "+900000", "1152921504606846976", "99999999999999999999"];
    for (key, old) in [(KEY, OLD_COUNTER), ("plain", "plain/token{plain}")] {
        let mut last = 0;
        for stored in ignored.into_iter().chain(["493817", "7", "999999999999999999", "text"]) {
            clerk.put_with_ttl(old, stored, HOUR).await.expect("a put");
            let lock = acquire(&clerk, key, HOUR).await;
            let is_ignored = ignored.contains(&stored);
            let floor = if is_ignored { last } else { last.max(stored.parse().expect("a number")) };
            assert!((floor + 1..floor + 1000).contains(&lock.token()), "{stored}: {lock:?}");
            last = lock.token();
            lock.release().await.expect("a release");
            assert_eq!(value(&clerk, old).await, stored);
            assert!(clerk.get_ttl(old).await.expect("a read").ttl_ms.is_some());
        }
    }
}

#[tokio::test]
async fn a_claim_passes_a_token_that_the_old_counter_gets_after_its_read() {
    let (_cluster, clerk) = start().await;
    let mut attempt = Box::pin(clerk.try_lock(KEY, HOUR));
    assert!(poll_once(&mut attempt).await.is_none());
    clerk.get(KEY).await.expect("the attempt's read ends meanwhile");
    clerk.put(OLD_COUNTER, "5000").await.expect("a put");
    let lock = in_time("acquiring", attempt).await.expect("a lock");
    assert!(lock.token() > 5000, "{lock:?}");
    assert_eq!(value(&clerk, COUNTER).await, lock.token().to_string());
}

#[tokio::test]
async fn a_holder_has_no_effect_on_its_twin_in_a_wiped_cluster() {
    let (mut cluster, clerk) = start().await;
    let writer = acquire(&clerk, KEY, HOUR).await;
    let releaser = acquire(&clerk, "releaser", HOUR).await;
    let renewer = acquire(&clerk, "renewer", 9 * SECOND).await;
    cluster.kill(1);
    std::fs::remove_dir_all(&cluster.node(1).data_dir).expect("the directory exists");
    cluster.start_all().await;
    let fresh = connect(&cluster, None);
    let mut twins = Vec::new();
    for key in [KEY, "releaser", "renewer"] {
        twins.push(acquire(&fresh, key, HOUR).await);
    }
    assert_eq!(twins[0].token(), writer.token());
    in_time("the loss", renewer.lost()).await;
    assert!(clerk.get_ttl("renewer").await.expect("a read").ttl_ms > Some(60_000));
    assert_eq!(writer.put(STATE, "stale").await, Err(LockError::Lost));
    assert!(!writer.is_held());
    assert_eq!(releaser.release().await, Err(LockError::Lost));

    let request = TxnRequest::when([Condition::exists(STATE)]);
    let refused = twins[0].txn(request.clone()).await.expect("the twin is held");
    assert!(!refused.succeeded && refused.results.is_empty(), "{refused:?}");
    let unguarded = twins[0].txn(request.otherwise([Operation::delete(KEY)])).await;
    assert!(matches!(unguarded, Err(LockError::Invalid(_))), "{unguarded:?}");
    for twin in twins {
        twin.release().await.expect("the twin is held");
    }
}

#[tokio::test]
async fn a_claim_across_a_restore_passes_the_tokens_that_the_backup_lacks() {
    let (mut cluster, clerk) = start().await;
    // As after an import, the tokens are above the revisions.
    clerk.put(COUNTER, (1_u64 << 50).to_string()).await.expect("a put");
    cluster.back_up(1).await;
    let mut waiter = Box::pin(clerk.lock(KEY, HOUR));
    assert!(poll_once(&mut waiter).await.is_none());
    let mut last = 0;
    for _ in 0..10 {
        last = acquire(&clerk, KEY, HOUR).await.token();
    }
    cluster.wipe(1);
    cluster.restore_node(1, &cluster.backup_file(), &[]).await.assert_prints(&[]);
    cluster.start_all().await;
    wait_until("the Clerk has the new cluster", async || clerk.put(STATE, "").await.is_ok()).await;
    let token = in_time("acquiring", waiter).await.expect("a lock").token();
    assert!(token > last, "{token} follows {last}");
}

#[tokio::test]
async fn a_future_can_be_dropped_at_any_point() {
    let (_cluster, clerk) = start().await;
    for polls in 1..6 {
        let mut holder = Box::pin(async { clerk.lock(KEY, HOUR).await?.release().await });
        for _ in 0..polls {
            // The call of the previous poll ends meanwhile.
            clerk.put(STATE, "").await.expect("a put");
            if poll_once(&mut holder).await.is_some() {
                break;
            }
        }
        drop(holder);
        clerk.put(STATE, "").await.expect("a put");
        acquire(&clerk, KEY, HOUR).await.release().await.expect("a release");
    }
}

#[tokio::test]
async fn a_frozen_node_ends_a_holder_but_not_a_waiter() {
    let (cluster, clerk) = start().await;
    let holder = acquire(&clerk, "{7}held", 3 * SECOND).await;
    let hasty = clerk.with_timeout(2 * SECOND);
    let mut waiter = Box::pin(hasty.lock(KEY, HOUR));
    assert!(poll_once(&mut waiter).await.is_none());
    clerk.put(STATE, "").await.expect("the waiter's read ends meanwhile");
    cluster.node(1).process().signal("STOP");
    // The waiter's claim gets an unknown outcome.
    assert!(tokio::time::timeout(3 * SECOND, &mut waiter).await.is_err());
    assert!(poll_once(holder.lost()).await.is_some());
    assert_eq!(holder.put(STATE, "late").await, Err(LockError::Lost));
    cluster.node(1).process().signal("CONT");
    in_time("acquiring", waiter).await.expect("a lock").release().await.expect("a release");
    wait_until("the lost lock is free", async || value(&clerk, "{7}held").await.is_empty()).await;
    assert!(!holder.is_held());
}

#[tokio::test]
async fn a_lock_is_renewed_until_its_clerk_is_closed() {
    let (_cluster, clerk) = start().await;
    // A stalled host rightly loses a short lock.
    let mut lifetimes = [2, 6, 18].into_iter();
    let lock = loop {
        let ttl = lifetimes.next().expect("a lock outlasts its lifetime") * SECOND;
        let lock = acquire(&clerk, KEY, ttl).await;
        sleep(ttl + SECOND + SECOND / 2).await;
        if lock.put(STATE, "alive").await.is_ok() {
            break lock;
        }
    };
    in_time("closing", clerk.clone().close()).await;
    in_time("the loss", lock.lost()).await;
    assert_eq!(in_time("acquiring", clerk.lock(KEY, HOUR)).await.err(), Some(Error::Reconnect.into()));
}

//! Increment.

use distribkv::client::ErrorKind::{LimitExceeded, NotAnInteger};
use distribkv::wire::v1;

use super::support::{HOUR, Lifetime, SHORT, for_each, ttl_of};
use crate::clerk_calls::{connect, kind};
use crate::processes::stored::noise;
use crate::processes::wait::OFTEN;
use crate::processes::{Cluster, key_of};

#[tokio::test]
async fn each_of_64_writers_gets_its_own_sums_while_the_leader_is_killed() {
    let mut cluster = Cluster::quick(3).await;
    let (clerk, key) = (connect(&cluster, None), key_of(cluster.shard_led_by(1).await, "counter"));
    let (kill, killed) = tokio::sync::watch::channel(false);
    let writers = for_each(&clerk, 0..64, |clerk, _| {
        let (key, killed, mut sums) = (key.clone(), killed.clone(), Vec::new());
        async move {
            while !*killed.borrow() {
                sums.push(clerk.increment(&*key, 3).await?.value);
            }
            sums.push(clerk.increment(key, 3).await?.value);
            Ok(sums)
        }
    });
    let read = async || clerk.get(&*key).await.expect("a get").kv.unwrap_or_default();
    let (sums, ()) = tokio::join!(writers, async {
        OFTEN.until("the writers run", async || read().await.version > 1000).await;
        cluster.kill(1);
        kill.send_replace(true);
    });
    let mut sums = sums.concat();
    sums.sort_unstable();
    assert!(sums.iter().zip(1..).all(|(sum, count)| *sum == 3 * count), "{sums:?}");
    let v1::KeyValue { value, version, .. } = read().await;
    assert_eq!((value, version), ((3 * sums.len()).to_string().into(), sums.len() as u64));
}

#[tokio::test]
async fn an_overflow_or_another_value_changes_nothing() {
    let cluster = Cluster::quick(1).await;
    let clerk = &connect(&cluster, None);
    let (max, min, large) = (i64::MAX.to_string(), i64::MIN.to_string(), noise(0, 100_000));
    let others = ["", "-", "ten", " 1", "1\n", "1.0", "9223372036854775808", "000000000000000000001", &large];
    let overflows = [(&*max, 1, LimitExceeded), (&*min, -1, LimitExceeded), ("-1", i64::MIN, LimitExceeded)];
    for (value, amount, expected) in others.map(|it| (it, 1, NotAnInteger)).into_iter().chain(overflows) {
        clerk.put("{t}k", value).await.expect("a put");
        let before = clerk.get("{t}k").await.expect("a get").kv;
        let (refused, neighbour) = tokio::join!(clerk.increment("{t}k", amount), clerk.increment("{t}n", 1));
        assert_eq!((kind(refused), kind(neighbour)), (Some(expected), None), "{value:.30}");
        assert!(clerk.get("{t}k").await.expect("a get").kv == before, "{value:.30}");
    }
    for (value, amount, sum) in
        [("+7", -9, -2), ("007", 0, 7), ("-0", i64::MIN, i64::MIN), (&min, i64::MAX, -1)]
    {
        clerk.put("k", value).await.expect("a put");
        assert_eq!(clerk.increment_with_ttl("k", amount, HOUR).await.expect(value).value, sum);
        assert_eq!(clerk.get("k").await.expect("a get").kv.expect(value).value, sum.to_string());
        assert_eq!(ttl_of(clerk, "k").await, None, "only a new key gets the time");
    }
    for _ in 0..2 {
        let window = Lifetime::start(SHORT);
        let first = clerk.increment_with_ttl("rate", 5, SHORT).await.expect("an increment");
        assert_eq!((first.value, first.version), (5, 1));
        window.wait_for_end(clerk, "rate").await;
    }
}

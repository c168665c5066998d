//! Reads and checks the times of keys.

use std::time::{Duration, Instant};

use distribkv::client::{Clerk, Error};

use crate::processes::wait::WAIT;
use crate::processes::{Node, web};
use crate::shard_batch::entries_at;

pub const HOUR: Duration = Duration::from_secs(3600);
pub const SHORT: Duration = Duration::from_millis(300);
/// The longest step of a shard's clock. A reported time may be too short by this much.
const STEP: Duration = Duration::from_millis(500);

pub const EXPIRING: &str = "distribkv_shard_expiring_keys";
pub const EXPIRED: &str = "distribkv_shard_expired_keys_total";

/// The remaining time of a key, which must exist.
pub async fn ttl_of(clerk: &Clerk, key: &str) -> Option<Duration> {
    let response = clerk.get_ttl(key).await.expect(key);
    assert!(response.kv.is_some(), "{key} is absent");
    response.ttl_ms.map(Duration::from_millis)
}

/// A time to live, counted from before the call that has set or read it.
#[derive(Clone, Copy)]
pub struct Lifetime {
    pub ttl: Duration,
    since: Instant,
}

impl Lifetime {
    pub fn start(ttl: Duration) -> Self {
        Self { ttl, since: Instant::now() }
    }

    pub async fn put(clerk: &Clerk, key: &str, ttl: Duration) -> Self {
        let lifetime = Self::start(ttl);
        assert!(clerk.put_with_ttl(key, "1", ttl).await.expect(key).succeeded, "{key}");
        lifetime
    }

    pub async fn read(clerk: &Clerk, key: &str) -> Self {
        let since = Instant::now();
        Self { ttl: ttl_of(clerk, key).await.expect(key), since }
    }

    /// Asserts that the key has gained no time, and has lost only the time that has passed.
    pub async fn assert_kept(self, clerk: &Clerk, key: &str) {
        let left = ttl_of(clerk, key).await.unwrap_or_else(|| panic!("{key} does not expire"));
        let (ttl, passed) = (self.ttl, self.since.elapsed());
        // The clock may take one step that has begun before the start, and a copy may take another.
        assert!(
            left <= ttl && left + passed + 2 * STEP >= ttl,
            "{key}: {left:?} of {ttl:?} after {passed:?}"
        );
    }

    /// Whether the key is absent. Panics if that is early.
    pub async fn has_ended(self, clerk: &Clerk, key: &str) -> bool {
        let is_absent = clerk.get(key).await.expect(key).kv.is_none();
        let passed = self.since.elapsed();
        assert!(!is_absent || passed >= self.ttl, "{key} has expired after {passed:?} of {:?}", self.ttl);
        is_absent
    }

    pub async fn wait_for_end(self, clerk: &Clerk, key: &str) {
        WAIT.every_ms(10).until(&format!("{key} expires"), async || self.has_ended(clerk, key).await).await;
    }
}

/// Runs a call for each number concurrently. All must succeed. The results are in the order of completion.
pub async fn for_each<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
    clerk: &Clerk,
    numbers: impl IntoIterator<Item = usize>,
    call: impl Fn(Clerk, usize) -> F,
) -> Vec<T> {
    let calls =
        tokio::task::JoinSet::from_iter(numbers.into_iter().map(|number| call(clerk.clone(), number)));
    calls.join_all().await.into_iter().map(|result| result.expect("the cluster serves")).collect()
}

pub async fn wait_for_metric(node: &Node, selector: &str, is_expected: impl Fn(u64) -> bool) -> u64 {
    let value = |scrape: &str| web::sum(scrape, selector) as u64;
    value(&web::wait_for(node, "/metrics", 200, |scrape| is_expected(value(scrape))).await)
}

/// Waits until a node stores this number of keys, of which some expire. It calls no shard.
pub async fn wait_for_stored(node: &Node, keys: u64, expiring: u64) {
    entries_at(node, keys).await;
    wait_for_metric(node, EXPIRING, |count| count == expiring).await;
}

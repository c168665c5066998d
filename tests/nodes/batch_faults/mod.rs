//! Batches, Scans and the Clerk with little memory, slow links, proxies, pauses and wiped clusters.

mod connections;
mod go_aways;
pub mod http2_proxy;
mod heavy;
mod memory;
mod outcomes;
mod runtimes;
mod scans;
mod sessions;
mod slow_links;

use distribkv::client::{Clerk, Config, Options};

use crate::long_calls::in_time;
use crate::processes::{Cluster, WAIT_MAX};

/// A Clerk whose calls have enough time on a busy host.
fn connect(address: &str, policy: Config) -> Clerk {
    let options = Options { timeout: WAIT_MAX, policy, ..Options::default() };
    Clerk::connect_with([address], options).expect("a valid address")
}

/// Runs each call in a task of its own. The results are in the order of completion.
async fn concurrently<T: Send + 'static>(
    calls: impl IntoIterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let results = tokio::task::JoinSet::from_iter(calls).join_all();
    tokio::time::timeout(2 * WAIT_MAX, results).await.expect("every call ends by its deadline")
}

/// Writes one value to all keys concurrently.
async fn put_all(clerk: &Clerk, keys: impl IntoIterator<Item = String>, value: &str) {
    let put = |key| {
        let (clerk, value) = (clerk.clone(), value.to_owned());
        async move { clerk.put(key, value).await }
    };
    assert_all_ok(&concurrently(keys.into_iter().map(put)).await);
}

/// Writes the keys with a Clerk of their own, which is closed afterwards.
async fn fill(cluster: &Cluster, keys: impl IntoIterator<Item = String>, value: &str) {
    let clerk = connect(cluster.address(1), Config::default());
    put_all(&clerk, keys, value).await;
    in_time("closing the Clerk", clerk.close()).await;
}

#[track_caller]
fn assert_all_ok<T, E: std::fmt::Debug>(results: &[Result<T, E>]) {
    let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    assert!(errors.is_empty(), "{} of {} failed, the first: {:?}", errors.len(), results.len(), errors[0]);
}

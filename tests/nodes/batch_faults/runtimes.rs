//! A Clerk whose runtime is idle, or busy with one task.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use distribkv::client::{Clerk, Config};
use futures_lite::future::Boxed;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::{assert_all_ok, connect, put_all};
use crate::processes::relay::{Relay, Speed};
use crate::processes::{Cluster, SHARDS, WAIT_MAX, key_of};

/// A runtime that runs only during [`Self::run`], as in a synchronous program.
struct IdleRuntime(std::sync::mpsc::Sender<Boxed<()>>);

impl IdleRuntime {
    /// A new runtime, and a Clerk on it that has a session with every shard.
    async fn with_clerk(cluster: &Cluster, policy: Config) -> (Self, Clerk) {
        let (sender, jobs) = std::sync::mpsc::channel::<Boxed<()>>();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("the runtime starts");
            for job in jobs {
                runtime.block_on(job);
            }
        });
        let (runtime, address) = (Self(sender), cluster.address(1).to_owned());
        let clerk = runtime.run(async move { connect(&address, policy) }).await;
        runtime.run(write_to_each_shard(clerk.clone())).await;
        (runtime, clerk)
    }

    async fn run<T: Send + 'static>(&self, job: impl Future<Output = T> + Send + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.0.send(Box::pin(async move { drop(sender.send(job.await)) })).expect("the thread runs");
        result.await.expect("the job does not panic")
    }
}

async fn write_to_each_shard(clerk: Clerk) {
    let keys = Vec::from_iter((0..SHARDS).map(|shard| key_of(shard, "key/")));
    put_all(&clerk, keys, "value").await;
}

#[tokio::test]
async fn the_first_writes_after_a_long_pause_succeed() {
    let (cluster, relay) = Relay::with_node(Speed::Full).await;
    let session_ttl = Duration::from_secs(1);
    let policy = Config { session_ttl, ..Config::default() };
    let (runtime, clerk) = IdleRuntime::with_clerk(&cluster, policy).await;
    // A node does the same after a minute, because the Clerk answers no ping.
    relay.close_connections();
    sleep(4 * session_ttl).await;
    runtime.run(write_to_each_shard(clerk)).await;
}

#[tokio::test]
async fn calls_end_by_their_deadline_while_the_runtime_of_the_clerk_is_idle() {
    let cluster = Cluster::quick(1).await;
    let (runtime, clerk) = IdleRuntime::with_clerk(&cluster, Config::default()).await;
    let hasty = clerk.with_timeout(Duration::from_millis(300));
    let calls = async { tokio::join!(hasty.get("other"), hasty.put("late", "value")) };
    let (_, put) = timeout(Duration::from_secs(8), calls).await.expect("the calls end by their deadline");

    runtime.run(write_to_each_shard(clerk.clone())).await;
    let found = runtime.run(async move { clerk.get("late").await }).await.expect("the call succeeds");
    if put.is_err_and(|error| error.is_not_executed()) {
        assert_eq!(found.kv, None, "the put was reported as not executed");
    }
}

/// Queues the position of a future that is woken.
struct Wakeup(usize, mpsc::UnboundedSender<usize>);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        // An error means that all futures have ended.
        let _ = self.1.send(self.0);
    }
}

/// Like `futures::future::join_all`, it starts all futures before any other task runs. The results are in the
/// order of completion.
async fn join_all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let (sender, mut woken) = mpsc::unbounded_channel();
    let mut futures = Vec::from_iter(futures.map(|it| Some(Box::pin(tokio::task::unconstrained(it)))));
    let mut unstarted = 0..futures.len();
    let mut results = Vec::new();
    while results.len() < futures.len() {
        let position = match unstarted.next() {
            Some(position) => position,
            None => woken.recv().await.expect("this function has a sender"),
        };
        let Some(future) = &mut futures[position] else { continue };
        let waker = Waker::from(Arc::new(Wakeup(position, sender.clone())));
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            results.push(result);
            futures[position] = None;
        }
    }
    results
}

/// The puts exceed `calls_max`, so most of them have to wait.
#[tokio::test]
async fn a_join_of_200_000_puts_succeeds() {
    let cluster = Cluster::quick(1).await;
    let clerk = connect(cluster.address(1), Config::default()).with_timeout(3 * WAIT_MAX);
    let puts = join_all((0..200_000).map(|number| clerk.put(format!("key/{number}"), "value")));
    assert_all_ok(&timeout(4 * WAIT_MAX, puts).await.expect("every put ends by its deadline"));
}

//! Lets a command clean up after a signal.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use distribkv_env::os::signal::is_ignored;
use tokio::signal::unix::{Signal, signal};

/// `timeout` and shells send one signal twice: to the process, and to its group.
const ECHO_TIME: Duration = Duration::from_millis(500);

/// The signals that ask to stop. One that cannot be caught still ends the process.
pub struct Signals(Vec<Signal>);

impl Signals {
    pub fn catch() -> Self {
        let numbers = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter().filter(|it| !is_ignored(*it));
        Self(numbers.filter_map(|number| signal(number.into()).ok()).collect())
    }

    /// Runs the cleanup after a signal, unless another one follows.
    pub async fn unless_repeated<T>(&mut self, cleanup: impl Future<Output = T>) -> Option<T> {
        let started = Instant::now();
        let mut cleanup = std::pin::pin!(cleanup);
        loop {
            let result = self.unless_received(&mut cleanup).await;
            if result.is_some() || started.elapsed() >= ECHO_TIME {
                return result;
            }
        }
    }

    pub async fn unless_received<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let received = poll_fn(|context| {
            let is_received = self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
            if is_received { Poll::Ready(None) } else { Poll::Pending }
        });
        futures_lite::future::or(received, async { Some(work.await) }).await
    }
}

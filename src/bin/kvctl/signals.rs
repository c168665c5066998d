//! Lets a command clean up after a signal.

use std::future::poll_fn;
use std::task::Poll;

use distribkv_env::os::signal::is_ignored;
use tokio::signal::unix::{Signal, signal};

/// The signals that ask to stop. One that cannot be caught still ends the process.
pub struct Signals(Vec<Signal>);

impl Signals {
    pub fn catch() -> Self {
        let numbers = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP].into_iter().filter(|it| !is_ignored(*it));
        Self(numbers.filter_map(|number| signal(number.into()).ok()).collect())
    }

    pub async fn unless_received<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let received = poll_fn(|context| {
            let is_received = self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
            if is_received { Poll::Ready(None) } else { Poll::Pending }
        });
        futures_lite::future::or(received, async { Some(work.await) }).await
    }
}

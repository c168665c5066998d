//! Futures that run to their end, because they lend memory to another thread. Only epoll needs them.

use std::pin::Pin;

/// Runs a future. If this is dropped after its first poll, a task runs the future to its end.
pub(super) async fn uncancelled<F: Future + 'static>(future: F) -> F::Output {
    let mut unfinished = Unfinished(None);
    let output = unfinished.0.insert(Box::pin(future)).await;
    unfinished.0 = None;
    output
}

struct Unfinished<F: Future + 'static>(Option<Pin<Box<F>>>);

impl<F: Future + 'static> Drop for Unfinished<F> {
    fn drop(&mut self) {
        // Destructors also run after the executor has ended. A future that has panicked cannot continue.
        let may_continue = tokio::runtime::Handle::try_current().is_ok() && !std::thread::panicking();
        if may_continue && let Some(future) = self.0.take() {
            crate::executor::spawn(async move { drop(future.await) });
        }
    }
}

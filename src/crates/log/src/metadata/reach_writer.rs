//! Writes [reach marks](super::reach) in the background: with every seal, and at intervals under load.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::signal::{AnswerReceiver, Signal, answer};
use distribkv_env::{Env, Instant};

use super::reach::Reach;
use crate::shared::Shared;

/// The time between two marks of a lane that is never idle.
const INTERVAL: Duration = Duration::from_millis(100);

/// The lane writer's handle to the task that writes the marks.
pub(crate) struct ReachWriter {
    request: Rc<Request>,
    unmarked_since: Instant,
    ended: AnswerReceiver<()>,
}

#[derive(Default)]
struct Request {
    /// The last durable batch, until its mark is begun.
    unmarked: Cell<Option<Reach>>,
    is_last: Cell<bool>,
    wake: Signal,
}

impl ReachWriter {
    /// Starts the task.
    pub(crate) fn spawn<E: Env>(shared: &Rc<Shared<E>>) -> Self {
        let (sender, ended) = answer();
        let request = Rc::<Request>::default();
        let task = write_marks(Rc::clone(shared), Rc::clone(&request));
        shared.env.spawn(async move {
            task.await;
            sender.send(());
        });
        Self { request, unmarked_since: shared.env.now(), ended }
    }

    /// Records a durable batch with appends.
    pub(crate) fn advance(&mut self, reach: Reach, now: Instant) {
        if self.request.unmarked.replace(Some(reach)).is_none() {
            self.unmarked_since = now;
        } else if now.since(self.unmarked_since) >= INTERVAL {
            self.flush();
        }
    }

    /// Has the last durable batch marked now.
    pub(crate) fn flush(&self) {
        self.request.wake.raise();
    }

    /// Waits until the last batch is marked and the task has ended.
    pub(crate) async fn close(self) {
        self.request.is_last.set(true);
        self.flush();
        self.ended.await;
    }
}

async fn write_marks<E: Env>(shared: Rc<Shared<E>>, request: Rc<Request>) {
    let mut files = shared.reach.take().expect("recovery stores the files, and a lane runs once");
    while !request.is_last.get() || request.unmarked.get().is_some() {
        request.wake.wait().await;
        if let Some(reach) = request.unmarked.take()
            && !shared.has_failed()
            && let Err(failure) = files.write(reach).await
        {
            shared.fail(failure);
            shared.wake.raise();
        }
    }
}

//! The signals that end a run early: Ctrl-C and SIGTERM.
//!
//! One thread counts them for the whole process, so that none is lost between two phases of a run.

use std::io;
use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

static RECEIVED: LazyLock<watch::Sender<u32>> = LazyLock::new(|| watch::Sender::new(0));

/// From now on the signals are counted, and do not end the process.
pub fn listen() -> io::Result<()> {
    let runtime = crate::run::runtime()?;
    let (mut interrupt, mut terminate) = {
        let _entered = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let count = async move {
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            RECEIVED.send_modify(|received| *received = received.saturating_add(1));
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(move || runtime.block_on(count)).map(drop)
}

/// Whether a signal has arrived.
pub fn has_arrived() -> bool {
    *RECEIVED.borrow() > 0
}

/// Returns when this many signals have arrived since the start of the process.
pub async fn nth(count: u32) {
    // The sender is never dropped.
    drop(RECEIVED.subscribe().wait_for(|received| *received >= count).await);
}

/// Returns at the next signal.
pub async fn next() {
    let received = *RECEIVED.borrow();
    nth(received.saturating_add(1)).await;
}

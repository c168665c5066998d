//! The signals that end a run early: Ctrl-C and SIGTERM.
//!
//! One thread counts them for the whole process, so that none is lost between two phases of a run.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The exit code if signals end the process without a result.
pub const EXIT_CODE: i32 = 130;
/// This many signals end the process in any phase, also in one that does not wait for them.
const SIGNALS_MAX: u32 = 3;

static RECEIVED: LazyLock<watch::Sender<u32>> = LazyLock::new(|| watch::Sender::new(0));

/// From now on the signals are counted, and only the last of [`SIGNALS_MAX`] ends the process.
pub fn listen() -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _entered = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let count = async move {
        for received in 1..=SIGNALS_MAX {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            RECEIVED.send_replace(received);
        }
        std::process::exit(EXIT_CODE);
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
    nth(received + 1).await;
}

//! The signals that ask a process to stop. A thread of its own waits for them, and wakes an executor.
//!
//! ```text
//! main, before any thread   watch()         every later thread inherits the mask: no default action
//! thread "signals"          sigwait         the first signal: thread "stop" calls the closure of watch()
//!                           sigwait         the second one ends the process at once
//! ```
//!
//! A thread receives the signals, and not an executor, because a node may be asked to stop while it reads a
//! long log, waits for its address or hangs. Then no executor would react.
//!
//! Invariants:
//! - No code of ours runs inside a signal handler.
//! - A second signal ends the process at any time, even if the process hangs. This also holds for process 1
//!   of a container, for which the kernel ignores the default action.
//! - A closed terminal (SIGHUP) asks to stop like the other signals, but never counts as the first or the
//!   second signal, because shells, the kernel and service managers send it in addition to another one. It
//!   is ignored if the process was started that way (`nohup`).

use std::io;
use std::mem::MaybeUninit;
use std::sync::mpsc;
use std::{ptr, thread};

use tokio::sync::oneshot;

/// The signals that ask to stop.
const STOP: [libc::c_int; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];

/// Calls `on_first` with the number of the first signal that asks to stop, on a separate thread. The second
/// signal ends the process. Call this first in `main`: the signals would still kill the process through
/// threads that were started before.
///
/// # Errors
///
/// The kernel refuses the mask or the thread.
pub fn watch(on_first: impl FnOnce(i32) + Send + 'static) -> io::Result<()> {
    set_mask(libc::SIG_BLOCK)?;
    let (first, stopping) = mpsc::channel();
    let stop = move || {
        if let Ok(signal) = stopping.recv() {
            on_first(signal);
        }
    };
    thread::Builder::new().name("stop".into()).spawn(stop)?;
    let waiting = move || {
        let mut signal = wait();
        first.send(signal).ok();
        let mut was_asked = false;
        loop {
            if signal != libc::SIGHUP && std::mem::replace(&mut was_asked, true) {
                end_by(signal);
            }
            signal = wait();
        }
    };
    thread::Builder::new().name("signals".into()).spawn(waiting)?;
    Ok(())
}

/// Ends the process by the default action of a signal, or with the exit code that shells use for it. A
/// shell that sees the signal also ends the script that started the process.
pub fn end_by(signal: i32) -> ! {
    let _ = set_mask(libc::SIG_UNBLOCK);
    // SAFETY: a number. The signal has its default action, as nothing here sets another.
    unsafe { libc::raise(signal) };
    // SAFETY: ends the process without running any code of it, some of which may hang.
    unsafe { libc::_exit(128 + signal) }
}

/// Blocks or unblocks the signals in this thread. A single thread that does not block them is enough for
/// the default action, which ends the whole process.
fn set_mask(how: libc::c_int) -> io::Result<()> {
    let set = stop_set();
    // SAFETY: the set was initialised; the old mask is not asked for.
    let result = unsafe { libc::pthread_sigmask(how, &raw const set, ptr::null_mut()) };
    if result == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(result)) }
}

/// Waits for one of the signals, which this thread blocks.
fn wait() -> i32 {
    let set = stop_set();
    let mut signal = 0;
    // SAFETY: the set was initialised, and the number is written to a place that lives through the call.
    let result = unsafe { libc::sigwait(&raw const set, &raw mut signal) };
    assert_eq!(result, 0, "sigwait refuses signals that every process has");
    signal
}

/// Whether this process ignores a signal, as it does if `nohup` has started it.
#[must_use]
pub fn is_ignored(signal: libc::c_int) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::uninit();
    // SAFETY: without a new action the call only writes the present one, which it does if it succeeds.
    unsafe {
        libc::sigaction(signal, ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

fn stop_set() -> libc::sigset_t {
    let mut set = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: `sigemptyset` initialises the set, and the signals exist.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in STOP {
            // A blocked signal would be received even if it is ignored.
            if signal != libc::SIGHUP || !is_ignored(signal) {
                libc::sigaddset(set.as_mut_ptr(), signal);
            }
        }
        set.assume_init()
    }
}

/// The sending end of a one-shot notification between threads.
#[derive(Debug)]
pub struct Notifier(oneshot::Sender<()>);

/// The receiving end of a one-shot notification, for a task of an executor.
#[derive(Debug)]
pub struct Notification(oneshot::Receiver<()>);

/// Creates a one-shot notification.
#[must_use]
pub fn notification() -> (Notifier, Notification) {
    let (notifier, notification) = oneshot::channel();
    (Notifier(notifier), Notification(notification))
}

impl Notifier {
    /// Sends the notification. Does nothing if the receiver is gone.
    pub fn ring(self) {
        self.0.send(()).ok();
    }
}

impl Notification {
    /// Waits for the notification, or until its sender is dropped.
    pub async fn rung(self) {
        self.0.await.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::{CorePlacement, ExecutorOptions, start_executor};

    #[test]
    fn a_notification_wakes_a_task_whether_sent_before_or_during_the_wait() {
        for pause in [std::time::Duration::ZERO, std::time::Duration::from_millis(20)] {
            let (notifier, notification) = notification();
            let ringing = thread::spawn(move || {
                thread::sleep(pause);
                notifier.ring();
            });
            let options = ExecutorOptions::new("notification-test", CorePlacement::Anywhere);
            let heard = start_executor(options, move || notification.rung()).expect("io_uring works here");
            heard.join().expect("no panic");
            ringing.join().expect("no panic");
        }
    }
}

//! The kernel interface on which executors wait.
//!
//! | | io_uring | epoll |
//! |---|---|---|
//! | tasks | glommio | a single-threaded runtime of tokio |
//! | sockets, the timer, wake-ups | polls in one ring | epoll |
//! | reads and writes of files | requests to that ring | system calls on other threads |
//!
//! Files, sockets and sleeps follow the executor of their thread, so the server is compiled once. The limit
//! on locked memory may allow only some of the rings of a process. Its later executors then use epoll.

use std::cell::Cell;
use std::sync::OnceLock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    IoUring,
    Epoll,
}

static REQUIRED: OnceLock<Backend> = OnceLock::new();
static FALLBACK_REASON: OnceLock<String> = OnceLock::new();

thread_local! {
    static OF_THREAD: Cell<Backend> = const { Cell::new(Backend::IoUring) };
}

impl Backend {
    /// The value of `--io`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }

    /// Makes all later executors of this process use this backend, or fail. Only the first call counts.
    pub fn require(self) {
        REQUIRED.get_or_init(|| self);
    }

    /// The backend of the executor on this thread.
    #[must_use]
    pub fn of_thread() -> Self {
        OF_THREAD.get()
    }

    /// epoll, if any executor of this process uses it.
    #[must_use]
    pub fn of_process() -> Self {
        Self::decided().unwrap_or(Self::IoUring)
    }

    /// `None`: the next executor tries io_uring first.
    pub(crate) fn decided() -> Option<Self> {
        REQUIRED.get().copied().or(fallback_reason().map(|_| Self::Epoll))
    }

    pub(crate) fn set_for_thread(self) {
        OF_THREAD.set(self);
    }
}

/// Why an executor of this process has fallen back to epoll.
#[must_use]
pub fn fallback_reason() -> Option<&'static str> {
    FALLBACK_REASON.get().map(String::as_str)
}

pub(crate) fn fall_back(reason: String) {
    FALLBACK_REASON.get_or_init(|| reason);
}

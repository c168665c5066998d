//! The setting `io`.

use serde::{Deserialize, Serialize};

/// The kernel interface for files, sockets and timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Io {
    /// io_uring, or epoll if the host denies it or allows too little locked memory.
    Auto,
    /// io_uring, or no start.
    #[value(alias = "io-uring")]
    #[serde(alias = "io-uring")]
    IoUring,
    /// epoll, and threads for files.
    Epoll,
}

impl Io {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::IoUring => "io_uring",
            Self::Epoll => "epoll",
        }
    }
}

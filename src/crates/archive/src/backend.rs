//! The results that buckets and directories have in common.

use std::io;

use crate::time::Time;

/// An object in a listing.
pub struct Listed {
    /// The last part of its path.
    pub name: String,
    /// The stored length, which includes that of the encryption.
    pub bytes: u64,
    /// By the clock of the store.
    pub written: Time,
}

/// Some entries of a folder.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) folders: Vec<String>,
    pub(crate) objects: Vec<Listed>,
}

/// The failure of one request.
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// One line without secrets.
    pub(crate) cause: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultKind {
    Missing,
    /// Only other credentials or settings can help.
    Refused,
    /// The same request may succeed soon.
    Transient,
    /// The server has never answered, so its address may be wrong.
    Unreachable,
    Other,
}

/// No error of a file is transient: the kernel has already retried it.
impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => FaultKind::Missing,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => FaultKind::Refused,
            _ => FaultKind::Other,
        };
        Self { kind, cause: error.to_string() }
    }
}

/// Runs file operations or a long computation on another thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        // The runtime is shutting down, and drops this task too.
        Err(error) if error.is_cancelled() => std::future::pending().await,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

//! Lends a buffer of an executor to another thread, so that a write needs no copy.

use std::mem::ManuallyDrop;
use std::rc::Rc;

use glommio::io::DmaBuffer;
use tokio::runtime::Runtime;
use tokio::task::JoinError;

/// Runs `work` on a blocking thread. If the future is dropped before its end, the buffer is never freed.
pub(crate) async fn lend<T: Send + 'static>(
    threads: &Runtime,
    buffer: Rc<DmaBuffer>,
    work: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> Result<T, JoinError> {
    let buffer = ManuallyDrop::new(buffer);
    // SAFETY: the reference count keeps the bytes allocated and unchanged. It is released only after `work`
    // has ended, and the signature of `work` keeps the slice from outliving the call.
    let bytes = unsafe { std::slice::from_raw_parts(buffer.as_bytes().as_ptr(), buffer.len()) };
    let result = threads.spawn_blocking(move || work(bytes)).await;
    drop(ManuallyDrop::into_inner(buffer));
    result
}

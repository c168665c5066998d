//! A safe interface to io_uring: polls of descriptors, and reads and writes of files.
//!
//! Invariants:
//! - The ring owns the buffer and the descriptor of a request until its last completion. A dropped ring leaks
//!   those of the reads and writes that do not end in time.
//! - No two requests have the same number, so a late cancellation hits no other request.
//! - Only polls are cancelled. The owner of a failed poll starts another one.
//! - A transfer is submitted again only after a `transient` error, and only after its completion. No
//!   requests are linked, so `ECANCELED` never stands for the failure of another one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsFd, AsRawFd as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use glommio::io::DmaBuffer;
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types::Fd};
use rustix::event::PollFlags;
use rustix::io::Errno;

use crate::signal::{self, AnswerReceiver};
use crate::transient;

/// The requests of one system call. This queue locks 16 KiB of memory.
const SUBMISSIONS_MAX: u32 = 256;
/// The completions of one system call. This queue locks 36 KiB. The kernel keeps further ones in a list, and
/// ends their polls.
const COMPLETIONS_MAX: u32 = 2048;
/// How long a dropped ring waits for its reads and writes, in milliseconds.
const DRAIN_MILLIS_MAX: u32 = 1000;
/// The number of all cancellations. No other request has it.
const CANCELLATION: u64 = 0;

/// Creates a ring with one entry, and closes it.
///
/// # Errors
///
/// The kernel's error: `EPERM` if io_uring is disabled by a sysctl or a seccomp filter, `ENOSYS` if the
/// kernel does not have it or a filter pretends so.
pub fn probe() -> io::Result<()> {
    IoUring::new(1).map(drop)
}

/// A descriptor that receives the results of its poll.
pub(crate) trait Polled: AsFd {
    /// `events` is empty if the poll has failed. After the last result, the descriptor needs a new poll.
    fn notify(&self, events: PollFlags, is_last: bool);
}

type SharedFile = Arc<dyn AsFd>;

/// The result of a read or a write, which also runs if this is dropped.
type Outcome<T> = AnswerReceiver<io::Result<T>>;

/// The number of a poll.
#[derive(Clone, Copy)]
pub(crate) struct PollId(u64);

enum Request {
    Poll(Rc<dyn Polled>),
    Transfer(Transfer),
}

/// A read or a write.
struct Transfer {
    entry: squeue::Entry,
    attempts: u32,
    /// Owns the file and the buffer, and receives the result.
    complete: Box<dyn FnOnce(io::Result<usize>)>,
}

impl Transfer {
    /// The entry of the next attempt, if the last one needs one.
    fn retry(&mut self, result: i32) -> Option<squeue::Entry> {
        let error = (result < 0).then(|| Errno::from_raw_os_error(-result))?;
        if !transient::is_transient(error) || self.attempts == transient::ATTEMPTS_MAX {
            return None;
        }
        self.attempts += 1;
        // A worker of the kernel waits for room in the device's queue. Without one, `EAGAIN` would recur.
        let flags = if error == Errno::AGAIN { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
        Some(self.entry.clone().flags(flags))
    }
}

/// An io_uring instance of one thread.
pub(crate) struct Ring {
    ring: IoUring,
    has_multishot: bool,
    /// The entries that are not in the submission queue yet.
    queued: VecDeque<squeue::Entry>,
    requests: ManuallyDrop<BTreeMap<u64, Request>>,
    last_number: u64,
    pending_transfers: usize,
    /// Whether a read or a write was queued since the last call of `enter`.
    pub(crate) has_new_transfer: bool,
}

impl Ring {
    /// Without `has_multishot`, it uses only the features of Linux 5.12.
    pub(crate) fn new(has_multishot: bool) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        if has_multishot {
            // A completion then does not interrupt a running thread.
            builder.setup_coop_taskrun();
        }
        Ok(Self {
            ring: builder.setup_cqsize(COMPLETIONS_MAX).build(SUBMISSIONS_MAX)?,
            has_multishot,
            queued: VecDeque::new(),
            requests: ManuallyDrop::default(),
            last_number: CANCELLATION,
            pending_transfers: 0,
            has_new_transfer: false,
        })
    }

    /// Queues a poll. It reports the events that are set already, and then each change.
    pub(crate) fn poll(&mut self, polled: Rc<dyn Polled>, events: PollFlags) -> PollId {
        let poll = opcode::PollAdd::new(descriptor(&*polled), events.bits().into());
        PollId(self.queue(poll.multi(self.has_multishot).build(), Request::Poll(polled)))
    }

    /// Queues the cancellation of a poll. `PollRemove` would miss one that has an unreported event.
    pub(crate) fn cancel(&mut self, poll: PollId) {
        self.queued.push_back(opcode::AsyncCancel::new(poll.0).build().user_data(CANCELLATION));
    }

    /// Queues a read. The result is the filled part of the buffer.
    pub(crate) fn read(&mut self, file: SharedFile, pos: u64, mut buffer: DmaBuffer) -> Outcome<DmaBuffer> {
        let read = opcode::Read::new(descriptor(&*file), buffer.as_mut_ptr(), length(&buffer)).offset(pos);
        self.queue_transfer(read.build(), file, move |len| {
            buffer.trim_to_size(len);
            buffer
        })
    }

    /// Queues a write. The result is the number of written bytes.
    pub(crate) fn write(&mut self, file: SharedFile, pos: u64, buffer: Rc<DmaBuffer>) -> Outcome<usize> {
        let write = opcode::Write::new(descriptor(&*file), buffer.as_ptr(), length(&buffer)).offset(pos);
        self.queue_transfer(write.build(), file, move |len| {
            drop(buffer);
            len
        })
    }

    /// `finish` has to own the buffer to which `entry` points.
    fn queue_transfer<T: 'static>(
        &mut self,
        entry: squeue::Entry,
        file: SharedFile,
        finish: impl FnOnce(usize) -> T + 'static,
    ) -> Outcome<T> {
        let (sender, receiver) = signal::answer();
        let complete = move |result: io::Result<usize>| {
            drop(file);
            sender.send(result.map(finish));
        };
        let transfer = Transfer { entry: entry.clone(), attempts: 1, complete: Box::new(complete) };
        self.queue(entry, Request::Transfer(transfer));
        self.pending_transfers += 1;
        self.has_new_transfer = true;
        receiver
    }

    fn queue(&mut self, entry: squeue::Entry, request: Request) -> u64 {
        self.last_number += 1;
        self.requests.insert(self.last_number, request);
        self.queued.push_back(entry.user_data(self.last_number));
        self.last_number
    }

    /// Submits the queued requests, and delivers the completions. With `may_sleep`, it waits for a
    /// completion, but can return without one.
    ///
    /// # Errors
    ///
    /// The ring is unusable, or has lost a completion.
    pub(crate) fn enter(&mut self, may_sleep: bool) -> io::Result<()> {
        self.has_new_transfer = false;
        let mut flags = EnterFlags::GETEVENTS;
        // Otherwise the kernel counts each sleep as a wait for a disk.
        let waits_for_disk = self.pending_transfers > 0;
        flags.set(EnterFlags::NO_IOWAIT, !waits_for_disk && self.ring.params().is_feature_no_iowait());
        let mut count = self.fill_submission_queue();
        let mut awaited = u32::from(may_sleep && self.queued.is_empty());
        loop {
            // SAFETY: the call has no argument in memory. `fill_submission_queue` covers the entries.
            let entered = unsafe { self.ring.submitter().enter::<()>(count, awaited, flags.bits(), None) };
            self.deliver_completions();
            match entered.map_err(|error| (error.raw_os_error(), error)) {
                Ok(_) if self.queued.is_empty() => return Ok(()),
                Ok(_) => (count, awaited) = (self.fill_submission_queue(), 0),
                // A signal, a lack of memory, or too many completions: the next call submits the rest.
                Err((Some(libc::EINTR | libc::EAGAIN | libc::EBUSY), _)) => return Ok(()),
                Err((_, error)) => return Err(error),
            }
        }
    }

    /// Returns the length of the queue.
    fn fill_submission_queue(&mut self) -> u32 {
        let mut submissions = self.ring.submission();
        let room = submissions.capacity() - submissions.len();
        for entry in self.queued.drain(..room.min(self.queued.len())) {
            // SAFETY: `requests` keeps the descriptor open and the buffer allocated until the last completion
            // of the entry. The bytes of a `DmaBuffer` do not move with it. Only the ring has the buffer of a
            // read, and that of a write is immutable while the ring shares it.
            unsafe { submissions.push(&entry) }.expect("the queue has room");
        }
        u32::try_from(submissions.len()).expect("it is at most SUBMISSIONS_MAX")
    }

    fn deliver_completions(&mut self) {
        for completion in self.ring.completion() {
            let Entry::Occupied(mut pending) = self.requests.entry(completion.user_data()) else { continue };
            let (result, is_last) = (completion.result(), !cqueue::more(completion.flags()));
            match pending.get_mut() {
                Request::Poll(polled) => {
                    let events = PollFlags::from_bits_retain(result.try_into().unwrap_or_default());
                    polled.notify(events, is_last);
                }
                Request::Transfer(transfer) => {
                    if let Some(entry) = transfer.retry(result) {
                        self.queued.push_back(entry.user_data(completion.user_data()));
                        self.has_new_transfer = true;
                        continue;
                    }
                }
            }
            if is_last && let Request::Transfer(Transfer { complete, .. }) = pending.remove() {
                self.pending_transfers -= 1;
                complete(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)));
            }
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        for _ in 0..DRAIN_MILLIS_MAX {
            if self.pending_transfers == 0 || self.enter(false).is_err() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        // The reads and writes of a closed ring may still run. A poll uses no memory of this process.
        for request in mem::take(&mut *self.requests).into_values() {
            if matches!(request, Request::Transfer(_)) {
                mem::forget(request);
            }
        }
    }
}

fn descriptor(file: &dyn AsFd) -> Fd {
    Fd(file.as_fd().as_raw_fd())
}

/// A longer buffer results in a short transfer.
fn length(buffer: &DmaBuffer) -> u32 {
    u32::try_from(buffer.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use futures_lite::future::block_on;

    use super::*;
    use crate::backend::Backend;
    use crate::testing::backends;

    fn new_ring() -> Option<Ring> {
        backends().contains(&Backend::IoUring).then(|| Ring::new(false).expect("the host allows it"))
    }

    fn finish<T>(ring: &mut Ring, outcome: Outcome<T>) -> io::Result<T> {
        while ring.pending_transfers > 0 {
            ring.enter(true)?;
        }
        block_on(outcome).expect("the ring answers each request")
    }

    fn block() -> DmaBuffer {
        glommio::allocate_dma_buffer_global(crate::BLOCK_BYTES)
    }

    /// Lets the kernel end the only request with `ECANCELED`, while it waits for a pipe.
    fn cancel(ring: &mut Ring) -> io::Result<()> {
        ring.enter(false)?;
        ring.cancel(PollId(ring.last_number));
        ring.enter(true)
    }

    #[test]
    fn a_cancelled_read_or_write_is_submitted_again() -> io::Result<()> {
        let Some(mut ring) = new_ring() else { return Ok(()) };
        let (reader, mut writer) = io::pipe()?;
        let read = ring.read(Arc::new(reader), 0, block());
        cancel(&mut ring)?;
        writer.write_all(b"x")?;
        assert_eq!(finish(&mut ring, read)?.as_bytes(), b"x");

        let (mut reader, mut writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        let mut filled = 0;
        while let Ok(written) = writer.write(&[0; crate::BLOCK_BYTES]) {
            filled += written;
        }
        rustix::io::ioctl_fionbio(&writer, false)?;
        let mut buffer = block();
        buffer.as_bytes_mut().fill(7);
        let write = ring.write(Arc::new(writer), 0, Rc::new(buffer));
        cancel(&mut ring)?;
        reader.read_exact(&mut vec![0; filled])?;
        assert_eq!(finish(&mut ring, write)?, crate::BLOCK_BYTES);
        let mut written = Vec::new();
        reader.read_to_end(&mut written)?;
        assert_eq!(written, [7; crate::BLOCK_BYTES]);
        Ok(())
    }

    #[test]
    fn a_transfer_that_the_kernel_always_turns_away_fails() -> io::Result<()> {
        let Some(mut ring) = new_ring() else { return Ok(()) };
        let (event, mut buffer) = (rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)?, block());
        let read = opcode::Read::new(descriptor(&event), buffer.as_mut_ptr(), 8).rw_flags(libc::RWF_NOWAIT);
        let read = ring.queue_transfer(read.build(), Arc::new(event), move |_| drop(buffer));
        assert_eq!(finish(&mut ring, read).map_err(|error| error.raw_os_error()), Err(Some(libc::EAGAIN)));
        Ok(())
    }

    #[test]
    fn only_transient_errors_get_further_attempts() {
        let attempts = |result| {
            let mut transfer =
                Transfer { entry: opcode::Nop::new().build(), attempts: 1, complete: Box::new(drop) };
            1 + (0..1000).take_while(|_| transfer.retry(result).is_some()).count() as u32
        };
        assert_eq!(
            [-libc::EAGAIN, -libc::EINTR, -libc::ECANCELED].map(attempts),
            [transient::ATTEMPTS_MAX; 3]
        );
        assert_eq!([-libc::EIO, -libc::ENOSPC, -libc::ETIMEDOUT, 0, 512].map(attempts), [1; 5]);
    }
}

//! System calls without a safe wrapper in the standard library. Only this module may contain `unsafe` code.
//!
//! - [`cgroup`] reads the limits on CPU time and memory.
//! - [`cpu`] reads and sets the CPUs of a thread.
//! - [`disk`] reads the free space of a file system and whether a file is open elsewhere, and classifies
//!   read errors.
//! - [`heap`] keeps and prefaults the memory of `kvserver`'s allocator.
//! - `lend` lets another thread read a buffer of an executor.
//! - [`map`] maps parts of files, and survives read errors in a mapping.
//! - [`net`] creates listening sockets that are bound exclusively first, and shared afterwards.
//! - [`process`] handles parent and child processes, and the limits of this process.
//! - [`ring_memory`] allocates the registered buffers of executors.
//! - [`signal`] handles the signals that request a stop.
//! - [`time`] is the local time of day.
//! - [`uring`] is the ring of an executor, and checks whether io_uring may be used.
//! - [`usage`] reads the CPU time, the memory and the open files of this process.

#![allow(unsafe_code, reason = "this is the place for it: each block says why it is sound")]

#[doc(hidden)]
pub mod cgroup;
pub mod cpu;
pub mod disk;
pub mod heap;
pub(crate) mod lend;
pub mod map;
pub mod net;
pub mod process;
pub mod ring_memory;
pub mod signal;
#[cfg(test)]
pub(crate) mod test_allocator;
pub mod time;
pub mod uring;
pub mod usage;

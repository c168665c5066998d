//! Memory on small pages for the registered buffers of executors.
//!
//! The kernel counts a registered buffer against the limit on locked memory by the pages in which it lies,
//! once for each ring. In a heap of huge pages the 64 KiB of an executor count as 6 MiB, and with the usual
//! limit of 8 MiB the second executor of a user is refused them. So [`RingMemory`], the allocator of
//! `kvserver`, takes them from a range of its own that never has huge pages.
//!
//! Invariants:
//! - Only allocations inside [`on_small_pages`] come from the range, and only page-aligned ones.
//! - Memory of the range is never released or reused, because an executor lives as long as its process.
//!   When the range is used up, memory comes from the heap.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The alignment of buffers for direct IO.
const PAGE_BYTES: usize = 4096;

/// The length of the range: address space, which costs no memory until it is used.
const RANGE_BYTES: usize = 64 << 20;

/// An allocator that takes everything but registered buffers from another one.
#[derive(Debug)]
pub struct RingMemory<A>(pub A);

thread_local! {
    static IS_ON_SMALL_PAGES: Cell<bool> = const { Cell::new(false) };
}

/// Runs `make`, whose page-aligned allocations are registered buffers.
pub fn on_small_pages<T>(make: impl FnOnce() -> T) -> T {
    IS_ON_SMALL_PAGES.set(true);
    let made = make();
    IS_ON_SMALL_PAGES.set(false);
    made
}

/// The start of the range, 0 if the kernel has refused it.
static START: OnceLock<usize> = OnceLock::new();

/// The bytes of the range that are in use.
static USED: AtomicUsize = AtomicUsize::new(0);

fn reserve() -> usize {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping at an address that the kernel chooses.
    let start = unsafe { libc::mmap(ptr::null_mut(), RANGE_BYTES, access, flags, -1, 0) };
    if start == libc::MAP_FAILED {
        return 0;
    }
    // SAFETY: the range was just mapped. A kernel without huge pages refuses, and needs no advice.
    let _ = unsafe { libc::madvise(start, RANGE_BYTES, libc::MADV_NOHUGEPAGE) };
    start as usize
}

/// Takes memory from the range; `None` if there is not enough left.
fn take(bytes: usize) -> Option<*mut u8> {
    let start = *START.get_or_init(reserve);
    let bytes = bytes.next_multiple_of(PAGE_BYTES);
    let add = |used: usize| used.checked_add(bytes).filter(|used| *used <= RANGE_BYTES);
    let used = USED.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
    (start != 0).then(|| ptr::with_exposed_provenance_mut(start + used))
}

fn is_in_range(pointer: *mut u8) -> bool {
    START.get().is_some_and(|start| *start != 0 && (*start..start + RANGE_BYTES).contains(&pointer.addr()))
}

// SAFETY: memory of the range is fresh, aligned to a page, and handed out once. Everything else is the inner
// allocator's, and goes back to it.
unsafe impl<A: GlobalAlloc> GlobalAlloc for RingMemory<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() == PAGE_BYTES
            && IS_ON_SMALL_PAGES.get()
            && let Some(taken) = take(layout.size())
        {
            return taken;
        }
        // SAFETY: the caller's promise.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promise.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        if layout.align() != PAGE_BYTES || !is_in_range(pointer) {
            // SAFETY: the inner allocator has allocated it.
            unsafe { self.0.dealloc(pointer, layout) }
        }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        assert!(
            layout.align() != PAGE_BYTES || !is_in_range(pointer),
            "a registered buffer has a fixed size"
        );
        // SAFETY: the inner allocator has allocated it.
        unsafe { self.0.realloc(pointer, layout, new_size) }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;

    use super::*;

    #[test]
    fn registered_buffers_alone_come_from_the_range() {
        let memory = RingMemory(System);
        let (buffer, other) =
            (Layout::from_size_align(64 << 10, PAGE_BYTES), Layout::from_size_align(100, 8));
        let (buffer, other) = (buffer.expect("a power of two"), other.expect("a power of two"));
        // SAFETY: the sizes are not zero, and each block goes back with the layout that it was allocated
        // with.
        unsafe {
            let of_heap = memory.alloc(buffer);
            let [first, second, small] =
                on_small_pages(|| [memory.alloc(buffer), memory.alloc(buffer), memory.alloc(other)]);
            assert!(!is_in_range(of_heap) && !is_in_range(small));
            assert!(
                is_in_range(first) && is_in_range(second) && first.addr().abs_diff(second.addr()) >= 64 << 10
            );
            first.write_bytes(7, buffer.size());
            second.write_bytes(9, buffer.size());
            assert_eq!((*first, *second.add(buffer.size() - 1)), (7, 9));
            [first, second, of_heap].into_iter().for_each(|block| memory.dealloc(block, buffer));
            memory.dealloc(small, other);
        }
    }
}

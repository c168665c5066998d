//! Read-only mappings of parts of files. An unreadable page does not end the process.
//!
//! The kernel reports a read error in a mapping as SIGBUS to the thread that accessed the page. The handler
//! in this module finds the mapping of the address, marks it as lost, and replaces the missing page by one
//! that is filled with a fixed byte. The interrupted read then continues. So code that reads a mapping has
//! to check [`MapOptions::lost`] before it uses the result. A SIGBUS at any other address is handled as if
//! this module did not exist.
//!
//! ```text
//!  open: map ─► populate, errors are returned ─► lock, if the limit on locked memory allows ─► in use
//!  page cannot be read ─► SIGBUS ─► lost = true, page of `fill` ─► reader continues, checks `lost`
//! ```
//!
//! Invariants:
//! - `lost` is set before any reader can see a byte of `fill` instead of a byte of the file.
//! - The handler calls only what signal-safety(7) allows, and `mmap` and `mprotect`, which are plain system
//!   calls.
//! - A region is found only by an address of its current mapping, even if other threads map files at the
//!   same time.

use std::fs::File;
use std::io;
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use memmap2::{Advice, Mmap, MmapOptions, UncheckedAdvice};

use crate::MapOptions;

/// A mapped part of a file.
#[derive(Debug)]
pub struct Mapping {
    region: &'static Region,
    bytes: Mmap,
    is_locked: bool,
    /// Keeps the flag alive, as the handler has its address.
    _lost: Arc<AtomicBool>,
}

impl Mapping {
    /// Maps a part of a file, reads all of it into memory and locks it there if the limits allow. Blocks
    /// until the disk has answered.
    ///
    /// # Errors
    ///
    /// The file is too short, cannot be mapped or cannot be read.
    pub fn open(file: &File, options: MapOptions) -> io::Result<Self> {
        let MapOptions { pos, len, fill, lost } = options;
        if pos.saturating_add(len as u64) > file.metadata()?.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        install_handler()?;
        // SAFETY: the mapping is read-only. Nothing changes the file while it is mapped: tables are
        // immutable, and removals do not truncate open files. If another process changes it, readers see
        // other bytes, which is corruption that no checksum detects.
        let bytes = unsafe { MmapOptions::new().offset(pos).len(len).map(file) }?;
        let region = Region::register(&bytes, fill, &lost);
        let mut mapping = Self { region, bytes, is_locked: false, _lost: lost };
        // Starts to read ahead. Populating alone would wait for many small reads, one after the other.
        mapping.bytes.advise(Advice::WillNeed)?;
        match mapping.bytes.advise(Advice::PopulateRead) {
            // Before Linux 5.14 the first access reads the pages, and the handler notices errors.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            // This means that an access would raise SIGBUS.
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            populated => populated?,
        }
        mapping.is_locked = mapping.bytes.lock().is_ok();
        Ok(mapping)
    }

    /// Whether the pages stay in memory. Beyond the limit on locked memory the kernel may evict them, and
    /// reads them again on access.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.is_locked
    }

    /// Evicts the pages of the whole file, as the kernel does if memory is short.
    ///
    /// # Errors
    ///
    /// The kernel refuses.
    pub fn evict(&mut self, file: &File) -> io::Result<()> {
        self.is_locked = false;
        self.bytes.unlock()?;
        // SAFETY: the pages of a read-only mapping of a file are read from it again.
        unsafe { self.bytes.unchecked_advise(UncheckedAdvice::DontNeed) }?;
        Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
    }
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        self.region.release();
    }
}

/// The addresses of a mapping, for the signal handler. Regions are reused and never freed, so that the
/// handler can walk their list without a lock. There are as many as there were mappings at the same time.
#[derive(Debug)]
struct Region {
    /// Odd while the other fields change.
    version: AtomicUsize,
    start: AtomicUsize,
    /// 0: the region is free.
    end: AtomicUsize,
    fill: AtomicU8,
    lost: AtomicPtr<AtomicBool>,
    next: Option<&'static Region>,
}

/// The newest region.
static REGIONS: AtomicPtr<Region> = AtomicPtr::new(ptr::null_mut());

/// Held while a region is registered.
static TAKING: Mutex<()> = Mutex::new(());

impl Region {
    fn register(bytes: &[u8], fill: u8, lost: &Arc<AtomicBool>) -> &'static Self {
        let _taking = TAKING.lock().unwrap_or_else(PoisonError::into_inner);
        let free = Self::all().find(|region| region.end.load(Ordering::Acquire) == 0);
        let region = free.unwrap_or_else(|| {
            let made: &'static Self = Box::leak(Box::new(Self {
                version: AtomicUsize::new(0),
                start: AtomicUsize::new(0),
                end: AtomicUsize::new(0),
                fill: AtomicU8::new(0),
                lost: AtomicPtr::new(ptr::null_mut()),
                next: Self::all().next(),
            }));
            REGIONS.store(ptr::from_ref(made).cast_mut(), Ordering::Release);
            made
        });
        let pages = bytes.as_ptr_range();
        region.version.fetch_add(1, Ordering::SeqCst);
        region.start.store(pages.start as usize, Ordering::SeqCst);
        region.fill.store(fill, Ordering::SeqCst);
        region.lost.store(Arc::as_ptr(lost).cast_mut(), Ordering::SeqCst);
        region.end.store(pages.end as usize, Ordering::SeqCst);
        region.version.fetch_add(1, Ordering::SeqCst);
        region
    }

    fn release(&self) {
        self.end.store(0, Ordering::Release);
    }

    fn all() -> impl Iterator<Item = &'static Self> {
        // SAFETY: the pointer is null or one of a leaked region.
        let first = unsafe { REGIONS.load(Ordering::Acquire).as_ref() };
        std::iter::successors(first, |region| region.next)
    }

    /// Whether an address that is being read belongs to this region. If it does, the region cannot change
    /// meanwhile. If it does not, it may, and the version detects this.
    fn has(&self, address: usize) -> bool {
        let version = self.version.load(Ordering::SeqCst);
        let range = self.start.load(Ordering::SeqCst)..self.end.load(Ordering::SeqCst);
        range.contains(&address)
            && version.is_multiple_of(2)
            && self.version.load(Ordering::SeqCst) == version
    }

    /// Marks the mapping as lost and replaces the page of an address. Returns whether that succeeded. This
    /// runs in the signal handler while a thread reads the mapping, so the mapping and its `lost` still
    /// exist.
    fn replace_page(&self, address: usize, page_bytes: usize) -> bool {
        static REPLACING: AtomicBool = AtomicBool::new(false);
        // Threads that have accessed the same page replace it one after the other. The handler is not
        // interrupted by its own signal, so the holder of this lock makes progress.
        while REPLACING.swap(true, Ordering::SeqCst) {
            std::hint::spin_loop();
        }
        let is_replaced = self.replace_page_alone(address, page_bytes);
        REPLACING.store(false, Ordering::SeqCst);
        is_replaced
    }

    fn replace_page_alone(&self, address: usize, page_bytes: usize) -> bool {
        // SAFETY: the mapping that is being read owns the flag.
        unsafe { &*self.lost.load(Ordering::Relaxed) }.store(true, Ordering::SeqCst);
        let page = ptr::without_provenance_mut::<libc::c_void>(address & !(page_bytes - 1));
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the page is unreadable and belongs to a mapping of this module, so no code can hold its
        // contents.
        let replaced = unsafe { libc::mmap(page, page_bytes, access, flags, -1, 0) };
        if replaced == libc::MAP_FAILED {
            return false;
        }
        // SAFETY: the page was just mapped for writing, with this length.
        unsafe {
            ptr::write_bytes(replaced.cast::<u8>(), self.fill.load(Ordering::Relaxed), page_bytes);
            libc::mprotect(replaced, page_bytes, libc::PROT_READ) == 0
        }
    }
}

/// The previous action for SIGBUS, and the page size.
static BEFORE: OnceLock<(libc::sigaction, usize)> = OnceLock::new();

/// Installs the handler, once for the process.
fn install_handler() -> io::Result<()> {
    static INSTALLING: Mutex<()> = Mutex::new(());
    let _installing = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if BEFORE.get().is_some() {
        return Ok(());
    }
    // SAFETY: takes a number and has no effect.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let page_bytes = usize::try_from(page_bytes).map_err(io::Error::other)?;
    // SAFETY: all zeros are a valid sigaction; the calls read and write structs that live through them.
    unsafe {
        let mut before: libc::sigaction = std::mem::zeroed();
        if libc::sigaction(libc::SIGBUS, ptr::null(), &raw mut before) != 0 {
            return Err(io::Error::last_os_error());
        }
        // This has to precede the installation, because the handler reads it.
        BEFORE.get_or_init(|| (before, page_bytes));
        let mut ours: libc::sigaction = std::mem::zeroed();
        ours.sa_sigaction = handle as extern "C" fn(_, _, _) as libc::sighandler_t;
        ours.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigemptyset(&raw mut ours.sa_mask);
        match libc::sigaction(libc::SIGBUS, &raw const ours, ptr::null_mut()) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

extern "C" fn handle(_signal: libc::c_int, info: *mut libc::siginfo_t, _context: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid siginfo, and errno belongs to this thread. The interrupted code may
    // need it.
    let (address, errno) = unsafe { ((*info).si_addr() as usize, *libc::__errno_location()) };
    let Some((before, page_bytes)) = BEFORE.get() else { return };
    // SAFETY: as above. The kernel's own signals have a positive code, those of processes do not.
    let is_sent = unsafe { (*info).si_code } <= 0;
    let region = Region::all().find(|region| !is_sent && region.has(address));
    if !region.is_some_and(|region| region.replace_page(address, *page_bytes)) {
        // SAFETY: this restores the previous action. After the handler returns, the interrupted instruction
        // is repeated and raises the signal again. A signal sent by a process is raised again here.
        unsafe {
            libc::sigaction(libc::SIGBUS, before, ptr::null_mut());
            if is_sent {
                libc::raise(libc::SIGBUS);
            }
        }
    }
    // SAFETY: as above.
    unsafe { *libc::__errno_location() = errno };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    /// The largest pages that Linux has by default.
    const PAGE: usize = 64 << 10;

    fn file() -> File {
        let mut file = tempfile::tempfile().expect("a temporary file");
        file.write_all(&[b'a'; 4 * PAGE]).expect("it is written");
        // The kernel cannot evict pages that are not on the disk yet.
        file.sync_all().expect("it is synced");
        file
    }

    fn map(file: &File, pos: usize, len: usize) -> io::Result<(Mapping, Arc<AtomicBool>)> {
        let lost = Arc::new(AtomicBool::new(false));
        let options = MapOptions { pos: pos as u64, len, fill: b'x', lost: Arc::clone(&lost) };
        Ok((Mapping::open(file, options)?, lost))
    }

    #[test]
    fn a_part_of_a_file_reads_as_it_is_even_after_an_eviction() {
        let file = file();
        let (mut mapping, lost) = map(&file, 4096, 2 * PAGE).expect("it can be mapped");
        mapping.evict(&file).expect("the kernel forgets it");
        assert_eq!(mapping.as_ref(), [b'a'; 2 * PAGE]);
        assert!(!lost.load(Ordering::SeqCst));
        let beyond = map(&file, PAGE, 4 * PAGE).expect_err("the file is shorter");
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn a_lost_page_marks_only_its_own_mapping() {
        let (file, whole) = (file(), file());
        let (mapping, lost) = map(&file, 0, 4 * PAGE).expect("it can be mapped");
        let (other, other_lost) = map(&whole, 0, 4 * PAGE).expect("it can be mapped");
        file.set_len(PAGE as u64).expect("it can be cut");
        assert_eq!(mapping.as_ref()[..PAGE], [b'a'; PAGE]);
        assert!(!lost.load(Ordering::SeqCst), "the remaining page can be read");
        assert_eq!(mapping.as_ref()[PAGE..], [b'x'; 3 * PAGE]);
        assert!(lost.load(Ordering::SeqCst));
        assert_eq!(other.as_ref(), [b'a'; 4 * PAGE]);
        assert!(!other_lost.load(Ordering::SeqCst));
    }

    #[test]
    fn threads_that_read_the_same_lost_page_continue() {
        for _ in 0..20 {
            let file = file();
            let (mapping, lost) = map(&file, 0, 4 * PAGE).expect("it can be mapped");
            file.set_len(0).expect("it can be cut");
            let start = std::sync::Barrier::new(4);
            let read = || {
                start.wait();
                std::hint::black_box(mapping.as_ref().iter().map(|byte| u64::from(*byte)).sum::<u64>());
            };
            std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(read))));
            assert!(lost.load(Ordering::SeqCst));
            assert_eq!(mapping.as_ref(), [b'x'; 4 * PAGE]);
        }
    }

    #[test]
    fn regions_are_reused() {
        let file = file();
        let count = || Region::all().count();
        drop(map(&file, 0, PAGE).expect("it can be mapped"));
        let before = count();
        (0..100).for_each(|_| drop(map(&file, 0, PAGE).expect("it can be mapped")));
        // Other tests map files at the same time.
        assert!(count() < before + 50, "{before} regions became {}", count());
    }

    #[test]
    #[ignore = "it ends the process: started by the next one"]
    fn read_a_lost_page_outside_of_mappings() {
        let file = file();
        let _installed = map(&file, 0, PAGE).expect("it can be mapped");
        // SAFETY: the file is this test's own.
        let unwatched = unsafe { MmapOptions::new().len(4 * PAGE).map(&file) }.expect("it can be mapped");
        file.set_len(0).expect("it can be cut");
        std::hint::black_box(unwatched[PAGE]);
    }

    #[test]
    fn a_bus_error_elsewhere_still_ends_the_process() {
        let program = std::env::current_exe().expect("this runs");
        let test = "os::map::tests::read_a_lost_page_outside_of_mappings";
        let output = Command::new(program).args(["--ignored", "--exact", test]).output().expect("it starts");
        assert_eq!(output.status.signal(), Some(libc::SIGBUS), "{output:?}");
    }
}

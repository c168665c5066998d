//! Notices that another process copies the data directory, as `kubeadm upgrade` does with `cp -r`.
//!
//! Such a program lists a folder, and fails if a file has gone before its turn. inotify reports each opened
//! file, but not the process. So a file that this process has not just opened counts as copied. Programs that
//! only list, such as `du`, open no file.
//!
//! Invariants:
//! - A wrong guess only keeps unused files for longer, or fails a copy.
//! - Files are kept for at most `COPY_TIME_MAX`, and only while the disk has `FREE_MIN`.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{io, thread};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::Instant;
use crate::os::disk;
use crate::sleeps::now;

/// The time that a copy may take for one file.
const FILE_TIME: Duration = Duration::from_secs(10);
const COPY_TIME_MAX: Duration = Duration::from_secs(300);
const FREE_MIN: u64 = 4 << 30;
/// How many of its own opened files this process remembers, and for how long.
const OWN_MAX: usize = 256;
const OWN_TIME: Duration = Duration::from_secs(1);

static OWN: Mutex<VecDeque<(OsString, Instant)>> = Mutex::new(VecDeque::new());
/// The time until which a copy is assumed to run.
static COPIED_UNTIL: AtomicU64 = AtomicU64::new(0);

pub(crate) fn is_running() -> bool {
    now().0 < COPIED_UNTIL.load(Ordering::Relaxed)
}

/// Has to be called before this process opens a file of a watched folder.
pub(crate) fn note_own(path: &Path) {
    let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
    own.truncate(OWN_MAX - 1);
    own.push_front((path.file_name().unwrap_or_default().to_owned(), now()));
}

/// Watches the files of these folders until the process exits.
///
/// # Errors
/// The kernel refuses a watch or a thread.
pub fn watch(folders: Vec<PathBuf>) -> io::Result<()> {
    let Some(first) = folders.first().cloned() else { return Ok(()) };
    let events = inotify::init(CreateFlags::CLOEXEC)?;
    for folder in folders {
        inotify::add_watch(&events, folder, WatchFlags::OPEN)?;
    }
    thread::Builder::new().name("copies".into()).spawn(move || follow(events, &first)).map(drop)
}

fn follow(events: OwnedFd, folder: &Path) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let (mut reader, mut began) = (inotify::Reader::new(events, &mut buffer), now());
    loop {
        let event = match reader.next() {
            Ok(event) => event,
            Err(rustix::io::Errno::INTR) => continue,
            Err(_) => return,
        };
        let name = if event.events().contains(ReadFlags::ISDIR) { None } else { event.file_name() };
        if name.is_none_or(|name| is_own(OsStr::from_bytes(name.to_bytes()))) {
            continue;
        }
        // After the longest copy, the kept files get time to go.
        let idle = now().since(Instant(COPIED_UNTIL.load(Ordering::Relaxed)));
        if idle > FILE_TIME {
            began = now();
        }
        if disk::free_bytes(folder).is_ok_and(|free| free >= FREE_MIN) {
            COPIED_UNTIL.store((now() + FILE_TIME).min(began + COPY_TIME_MAX).0, Ordering::Relaxed);
        }
    }
}

fn is_own(name: &OsStr) -> bool {
    let own = OWN.lock().unwrap_or_else(PoisonError::into_inner);
    own.iter().any(|(opened, at)| opened == name && now().since(*at) < OWN_TIME)
}

//! Open files and directory operations of one process, for the simulated environment.

use std::io;
use std::path::Path;
use std::rc::Rc;

use distribkv_env::{MapOptions, OpenMode};

use super::Disk;
use super::action::{Action, Answer, Through};
use super::settings::Kind;
use super::tree::InodeId;
use crate::executor::Process;

pub(crate) struct OpenFile {
    disk: Disk,
    process: Process,
    inode: InodeId,
    mode: OpenMode,
}

/// The file system interface of the environment.
impl Disk {
    /// Opens or creates a file.
    pub(crate) async fn open(&self, process: Process, path: &Path, mode: OpenMode) -> io::Result<OpenFile> {
        match self.operate(process, Action::Open { path: path.to_path_buf(), mode }).await? {
            Answer::Opened(inode) => Ok(OpenFile { disk: self.clone(), process, inode, mode }),
            Answer::Done | Answer::Bytes(_) | Answer::Length(_) | Answer::Names(_) => {
                wrong_answer(Kind::Open)
            }
        }
    }

    /// Lists the names in a directory.
    pub(crate) async fn list(&self, process: Process, dir: &Path) -> io::Result<Vec<String>> {
        match self.operate(process, Action::List { path: dir.to_path_buf() }).await? {
            Answer::Names(names) => Ok(names),
            Answer::Done | Answer::Bytes(_) | Answer::Length(_) | Answer::Opened(_) => {
                wrong_answer(Kind::List)
            }
        }
    }

    /// Creates a directory and its missing parents.
    pub(crate) async fn create_dir(&self, process: Process, dir: &Path) -> io::Result<()> {
        self.operate(process, Action::CreateDir { path: dir.to_path_buf() }).await.map(|_| ())
    }

    /// Renames a file within its directory.
    pub(crate) async fn rename(&self, process: Process, from: &Path, to: &Path) -> io::Result<()> {
        let action = Action::Rename { from: from.to_path_buf(), to: to.to_path_buf() };
        self.operate(process, action).await.map(|_| ())
    }

    /// Removes a file.
    pub(crate) async fn remove(&self, process: Process, path: &Path) -> io::Result<()> {
        self.operate(process, Action::Remove { path: path.to_path_buf() }).await.map(|_| ())
    }

    /// Makes the completed changes of a directory durable.
    pub(crate) async fn sync_dir(&self, process: Process, dir: &Path) -> io::Result<()> {
        let through = self.inner.state.borrow().sequence;
        self.operate(process, Action::SyncDir { path: dir.to_path_buf(), through }).await.map(|_| ())
    }
}

impl OpenFile {
    /// Writes whole sectors. The open mode decides whether they are durable when this returns.
    pub(crate) async fn write(&self, pos: u64, data: Rc<[u8]>) -> io::Result<()> {
        assert!(self.mode != OpenMode::Read, "a write at {pos} of a file opened for reading");
        let through = if self.mode.is_durable() { Through::Disk } else { Through::Cache };
        self.operate(Action::Write { inode: self.inode, pos, data, through }).await.map(|_| ())
    }

    /// Reads `len` bytes from `pos`; fewer only at the end of the file.
    pub(crate) async fn read(&self, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        match self.operate(Action::Read { inode: self.inode, pos, len }).await? {
            Answer::Bytes(bytes) => Ok(bytes),
            Answer::Done | Answer::Length(_) | Answer::Opened(_) | Answer::Names(_) => {
                wrong_answer(Kind::Read)
            }
        }
    }

    /// Maps a part of the file: reads it, and registers the flag that is set if the part becomes unreadable.
    pub(crate) async fn map(&self, options: MapOptions) -> io::Result<Vec<u8>> {
        let MapOptions { pos, len, lost, .. } = options;
        let bytes = self.read(pos, len).await?;
        if bytes.len() < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let range = pos..pos + len as u64;
        self.disk.inner.state.borrow_mut().mappings.add(self.inode, range, &lost);
        Ok(bytes)
    }

    /// Makes all completed writes to the file durable, those through other handles included.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let through = self.disk.inner.state.borrow().sequence;
        self.operate(Action::Sync { inode: self.inode, through }).await.map(|_| ())
    }

    /// Extends the file to `len`. The length is durable after a sync.
    pub(crate) async fn allocate(&self, len: u64) -> io::Result<()> {
        self.operate(Action::Allocate { inode: self.inode, len }).await.map(|_| ())
    }

    /// Frees the space from `pos` to the end, which then reads as zeros.
    pub(crate) async fn free_from(&self, pos: u64) -> io::Result<()> {
        let len = usize::try_from(self.len().await?.saturating_sub(pos)).expect("files are small here");
        if len > 0 {
            self.write(pos, vec![0; len].into()).await?;
            self.disk.inner.state.borrow_mut().tree.file_mut(self.inode).free_from(pos);
        }
        Ok(())
    }

    /// The length of the file.
    pub(crate) async fn len(&self) -> io::Result<u64> {
        match self.operate(Action::Length { inode: self.inode }).await? {
            Answer::Length(len) => Ok(len),
            Answer::Done | Answer::Bytes(_) | Answer::Opened(_) | Answer::Names(_) => {
                wrong_answer(Kind::Read)
            }
        }
    }

    /// Returns the result of closing. The handle itself is released when it is dropped.
    pub(crate) async fn close(&self) -> io::Result<()> {
        self.operate(Action::Close).await.map(|_| ())
    }

    /// Submits an operation of the process that opened the file.
    async fn operate(&self, action: Action) -> io::Result<Answer> {
        self.disk.operate(self.process, action).await
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if !self.disk.inner.world.is_alive(self.process) {
            return;
        }
        let mut state = self.disk.inner.state.borrow_mut();
        let left = state.open.get_mut(&self.inode).map(|count| {
            *count -= 1;
            *count
        });
        if left == Some(0) {
            state.open.remove(&self.inode);
            state.remove_unreachable();
        }
    }
}

/// Unreachable: `DiskState::perform` returns for each kind of action its own kind of answer.
fn wrong_answer(kind: Kind) -> ! {
    panic!("a disk operation of kind {kind:?} returned another kind's result")
}

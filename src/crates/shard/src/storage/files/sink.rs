//! Writes the chunks of a merge to its files. One write is in flight while the merge continues.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::signal::{AnswerReceiver, answer};
use distribkv_env::{Env, File, OpenMode};
use distribkv_log::{TableRef, table_name};
use distribkv_state::engine::FileChunk;
use distribkv_state::engine::table::{Footer, PAGE_BYTES};

use crate::storage::files::file::footer_checksum;

/// A file could not be written. `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {source}")]
pub struct SinkError {
    pub path: PathBuf,
    pub r#source: io::Error,
}

/// The new files of one merge. Their generations are their salts.
pub struct FileSink<'a, E: Env> {
    env: &'a E,
    dir: &'a Path,
    shard: ShardId,
    /// Every file that may exist.
    created: Vec<u64>,
    open: BTreeMap<u64, Rc<E::File>>,
    complete: Vec<TableRef>,
    pending: Option<PendingWrite<E::Buf>>,
    /// Files are not synced: a planted bug.
    pub(crate) skips_sync: bool,
}

/// A write in flight, with the salt of its file and its buffer.
type PendingWrite<B> = (u64, Rc<B>, AnswerReceiver<io::Result<()>>);

impl<'a, E: Env> FileSink<'a, E> {
    pub fn new(env: &'a E, dir: &'a Path, shard: ShardId) -> Self {
        let (created, open, complete) = Default::default();
        Self { env, dir, shard, created, open, complete, pending: None, skips_sync: false }
    }

    /// Starts to write the next chunk of a file. After its last one, the file is synced.
    pub async fn write(&mut self, output: &FileChunk<'_>) -> Result<(), SinkError> {
        let FileChunk { salt, ref chunk, is_last } = *output;
        // A buffer is reused if it can be, because page faults of new memory cost more than the copy.
        let before = self.wait().await?.filter(|before| before.as_ref().len() == chunk.bytes.len());
        let mut buf = before.unwrap_or_else(|| self.env.dirty_buf(chunk.bytes.len()));
        buf.as_mut().copy_from_slice(chunk.bytes);
        if chunk.offset == 0 {
            self.created.push(salt);
            let opened = self.env.open(&self.path(salt), OpenMode::Create).await;
            self.open.insert(salt, Rc::new(opened.map_err(|source| self.failed(salt, source))?));
        }
        let (file, buf, offset, (sender, receiver)) =
            (Rc::clone(&self.open[&salt]), Rc::new(buf), chunk.offset, answer());
        self.pending = Some((salt, Rc::clone(&buf), receiver));
        self.env.spawn(async move {
            let written = file.write_at(buf, offset).await;
            drop(file);
            sender.send(written);
        });
        if is_last {
            let length = offset + chunk.bytes.len() as u64;
            let page = &chunk.bytes[chunk.bytes.len() - PAGE_BYTES..];
            self.close(salt, length, &Bytes::copy_from_slice(page)).await?;
        }
        Ok(())
    }

    /// Makes the names of the files durable. Returns the files.
    pub async fn finish(&mut self) -> Result<Vec<TableRef>, SinkError> {
        assert!(self.open.is_empty(), "the files {:x?} are incomplete", self.open.keys());
        self.env
            .sync_dir(self.dir)
            .await
            .map_err(|source| SinkError { path: self.dir.to_path_buf(), source })?;
        Ok(self.complete.clone())
    }

    /// Removes all files. If that fails, the next start removes them, as no manifest names them.
    pub async fn discard(mut self) {
        drop(self.wait().await);
        self.open.clear();
        for salt in &self.created {
            drop(self.env.remove(&self.path(*salt)).await);
        }
    }

    async fn close(&mut self, salt: u64, bytes: u64, last_page: &Bytes) -> Result<(), SinkError> {
        self.wait().await?;
        let file = self.open.remove(&salt).and_then(Rc::into_inner).expect("no write is in flight");
        if !self.skips_sync {
            file.sync().await.map_err(|source| self.failed(salt, source))?;
        }
        file.close().await.map_err(|source| self.failed(salt, source))?;
        let footer =
            Footer::decode(last_page, bytes).map_err(|error| self.failed(salt, io::Error::other(error)))?;
        let index = footer.meta.applied;
        let term = footer.meta.applied_term;
        let footer_checksum = footer_checksum(last_page);
        self.complete.push(TableRef { generation: salt, index, term, bytes, footer_checksum });
        Ok(())
    }

    /// Waits for the write in flight, and returns its buffer.
    async fn wait(&mut self) -> Result<Option<E::Buf>, SinkError> {
        let Some((salt, buf, written)) = self.pending.take() else { return Ok(None) };
        written
            .await
            .expect("a write always sends its result")
            .map_err(|source| self.failed(salt, source))?;
        Ok(Rc::into_inner(buf))
    }

    fn path(&self, salt: u64) -> PathBuf {
        self.dir.join(table_name(self.shard, salt))
    }

    fn failed(&self, salt: u64, source: io::Error) -> SinkError {
        SinkError { path: self.path(salt), source }
    }
}

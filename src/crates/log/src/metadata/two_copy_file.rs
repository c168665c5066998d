//! A small file with two copies: a lane's manifest, a node's identity, starts, members, instance or
//! founding. This is format version 1; later versions read it.
//!
//! ```text
//!  0       4        6      8            16       20         24
//!  ├ magic ┼ format ┼ kind ┼ generation ┼ length ┼ checksum ┼ payload ┼ zeros to the end of the block
//! ```
//!
//! A change writes copy a, then copy b. Each is written to a new file that is synced and renamed over the
//! old one, followed by a sync of the directory. The change takes effect when both copies are durable.
//!
//! Why a crash is safe at any point: each name always refers to a complete copy, old or new. Before the
//! first rename nothing has changed. Between the two renames, copy a holds the new contents and copy b the
//! old ones; opening the file selects the newer copy, and nothing has been acted on yet that depends on
//! either. A delayed write of a killed process reaches only a file that is unlinked. Therefore a crash
//! leaves no unreadable copy.
//!
//! # On a full disk
//!
//! If there is no space for a new file, the copies are overwritten in place, provided that both exist and are
//! large enough. This allocates nothing, except on a copy-on-write file system. A crash can tear the copy in
//! flight, so at each step the other one is durable and holds the old or the new contents:
//!
//! 1. Read both copies. Sync the newest intact one, of generation g, and the directory.
//! 2. Write its contents with generation g + 2, first over the other copy, then over itself.
//! 3. Write the new contents with generation g + 3 over copy a, then over copy b.
//!
//! Step 2 also fences a delayed write of a killed process, which here reaches a file in use. That write has
//! generation g + 1 at most, or equals the one of step 2. So it can only outdate one copy, and never gives
//! one generation two contents. A torn or outdated copy is reported as damage; the next change or scrub
//! replaces it.
//!
//! A manifest that fills half a block gets a spare block, so that it can grow in place. Otherwise a change
//! that no longer fits would hold back the later ones that free space.
//!
//! Invariants:
//! - Generations on disk only grow, and copies of the same generation have the same contents.
//! - A payload is bounded, block-aligned and checksummed.
//! - Opening the file changes nothing.
//!
//! A two-copy file lives on the core that owns its directory. It does not interpret its payload.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::codec::SliceReader;
use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};

use crate::error::{Damage, DamageKind, LogFailure, LogOperation, OpenError};
use crate::format::codec::{block_padded, put_u32, put_u64};
use crate::read::bad_sectors::{RetryBudget, read_with_retries};

const LOG_TARGET: &str = "distribkv::log::mirrored_file";

/// Maximum payload size.
pub const PAYLOAD_BYTES_MAX: usize = 16 << 20;

/// Format version of a copy.
pub const FORMAT: u16 = 1;

const MAGIC: u32 = u32::from_le_bytes(*b"dKVt");
const HEADER_BYTES: usize = 24;
const CHECKSUM_AT: usize = 20;

/// The contents of a two-copy file, which determine the names of its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TwoCopyKind {
    /// A lane's manifest: `manifest-a`, `manifest-b`.
    Manifest,
    /// A node's identity: `identity-a`, `identity-b`.
    Identity,
    /// The starts of a node and its peers: `starts-a`, `starts-b`.
    Starts,
    /// The members of a cluster that has changed them: `members-a`, `members-b`.
    Members,
    /// The instance of the cluster: `instance-a`, `instance-b`.
    Instance,
    /// The settings with which the cluster was founded: `founding-a`, `founding-b`.
    Founding,
}

impl TwoCopyKind {
    fn number(self) -> u16 {
        match self {
            Self::Manifest => 1,
            Self::Identity => 2,
            Self::Starts => 3,
            Self::Members => 4,
            Self::Instance => 5,
            Self::Founding => 6,
        }
    }

    /// The file names of the two copies.
    #[must_use]
    pub fn names(self) -> [&'static str; 2] {
        match self {
            Self::Manifest => ["manifest-a", "manifest-b"],
            Self::Identity => ["identity-a", "identity-b"],
            Self::Starts => ["starts-a", "starts-b"],
            Self::Members => ["members-a", "members-b"],
            Self::Instance => ["instance-a", "instance-b"],
            Self::Founding => ["founding-a", "founding-b"],
        }
    }
}

/// State of one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// Complete and valid.
    Intact { generation: u64 },
    /// The file does not exist.
    Missing,
    /// The file exists, but is incomplete or invalid.
    Damaged,
    /// The disk failed to read the file.
    Unreadable,
}

/// State of both copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiesReport {
    /// Copies a and b.
    pub copies: [CopyState; 2],
}

impl CopiesReport {
    /// Whether both copies are intact and have the same generation.
    #[must_use]
    pub fn agree(&self) -> bool {
        use CopyState::Intact;
        matches!(self.copies, [Intact { generation: a }, Intact { generation: b }] if a == b)
    }

    /// Whether both copies are missing: the file was never written, or both are lost.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.copies == [CopyState::Missing; 2]
    }

    /// Whether a copy is damaged. A crash causes this only on a full disk.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.copies.iter().any(|copy| matches!(copy, CopyState::Damaged | CopyState::Unreadable))
    }
}

/// The copies that a change is written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copies {
    /// Both copies: the correct behavior.
    Both,
    /// Only the first: a planted bug.
    One,
    /// One copy per change, alternating, and the older one is read: a planted bug.
    OldWins,
    /// Both, without a sync of the directory: a planted bug.
    Unsynced,
}

/// A file with two copies.
#[derive(Debug)]
pub struct TwoCopyFile<E: Env> {
    env: E,
    dir: PathBuf,
    kind: TwoCopyKind,
    generation: u64,
}

struct Found {
    state: CopyState,
    payload: Vec<u8>,
}

impl Found {
    fn generation(&self) -> Option<u64> {
        match self.state {
            CopyState::Intact { generation } => Some(generation),
            CopyState::Missing | CopyState::Damaged | CopyState::Unreadable => None,
        }
    }
}

impl<E: Env> TwoCopyFile<E> {
    /// Reads both copies and returns the payload of the newest intact one; `None` if both are missing.
    pub async fn open(
        env: E,
        dir: &Path,
        kind: TwoCopyKind,
        copies: Copies,
    ) -> Result<(Self, Option<Vec<u8>>, CopiesReport), OpenError> {
        let [name_a, name_b] = kind.names();
        let a = read_copy(&env, &dir.join(name_a), kind).await?;
        let b = read_copy(&env, &dir.join(name_b), kind).await?;
        let report = CopiesReport { copies: [a.state, b.state] };
        let damage = |kind| OpenError::Damaged(Damage { file: dir.join(name_a), offset: 0, kind });
        let (generation, payload) = match report.copies {
            [CopyState::Intact { generation }, CopyState::Intact { generation: other }] => {
                if generation == other && a.payload != b.payload {
                    return Err(damage(DamageKind::CopiesDisagree));
                }
                let mut is_first = generation >= other;
                if copies == Copies::OldWins {
                    is_first = !is_first;
                }
                (generation.max(other), Some(if is_first { a.payload } else { b.payload }))
            }
            [CopyState::Intact { generation }, _] => (generation, Some(a.payload)),
            [_, CopyState::Intact { generation }] => (generation, Some(b.payload)),
            [CopyState::Missing, CopyState::Missing] => (0, None),
            [_, _] => return Err(damage(DamageKind::Copies)),
        };
        Ok((Self { env, dir: dir.to_path_buf(), kind, generation }, payload, report))
    }

    /// A file whose first write replaces two copies that [`Self::open`] found damaged.
    pub fn replacing(env: E, dir: &Path, kind: TwoCopyKind) -> Self {
        Self { env, dir: dir.to_path_buf(), kind, generation: 0 }
    }

    /// The environment that the file is stored in.
    pub fn env(&self) -> &E {
        &self.env
    }

    /// Replaces the payload: both copies are durable when this returns. After an error, the file may have
    /// the old or the new payload. Needs no free space if the payload fits the blocks of both copies.
    pub async fn write(&mut self, payload: &[u8], copies: Copies) -> Result<(), LogFailure> {
        let len = payload.len();
        assert!(len <= PAYLOAD_BYTES_MAX, "a payload of {len} bytes is above {PAYLOAD_BYTES_MAX}");
        let replaced = self.replace_copies(payload, copies).await;
        if copies != Copies::Both {
            return replaced;
        }
        match replaced {
            Err(full) if full.is_full() => {
                if self.fits_in_place(payload).await? {
                    self.overwrite_copies(payload).await
                } else {
                    Err(full)
                }
            }
            replaced => replaced,
        }
    }

    /// Verifies that both copies hold `payload`, the contents of the last successful write, and rewrites them
    /// if not. Returns the state of the copies before the repair; `None` if none was needed.
    pub async fn scrub(
        &mut self,
        payload: &[u8],
        copies: Copies,
    ) -> Result<Option<CopiesReport>, LogFailure> {
        let [a, b] = [self.reread(0).await?, self.reread(1).await?];
        let report = CopiesReport { copies: [a.state, b.state] };
        if report.agree() && a.payload == payload && b.payload == payload {
            return Ok(None);
        }
        self.write(payload, copies).await?;
        let file = self.path(0);
        tracing::warn!(
            target: LOG_TARGET, file = %file.display(), found = ?report.copies,
            "scrub: bad copy, rewrote both"
        );
        Ok(Some(report))
    }

    fn path(&self, place: usize) -> PathBuf {
        self.dir.join(self.kind.names()[place])
    }

    /// Reads a copy of an open file. An unknown format is damage now, because it was known at the start.
    async fn reread(&self, place: usize) -> Result<Found, LogFailure> {
        match read_copy(&self.env, &self.path(place), self.kind).await {
            Ok(found) => Ok(found),
            Err(OpenError::Failed(failure) | OpenError::DiskFull(failure)) => Err(failure),
            Err(_) => Ok(Found { state: CopyState::Damaged, payload: Vec::new() }),
        }
    }

    fn advance_generation(&mut self, by: u64) {
        self.generation = self.generation.checked_add(by).expect("a counter from 0 never reaches u64::MAX");
    }

    /// Whether both copies exist and have the blocks for this payload.
    async fn fits_in_place(&self, payload: &[u8]) -> Result<bool, LogFailure> {
        for path in [self.path(0), self.path(1)] {
            let len = async {
                let file = self.env.open(&path, OpenMode::Read).await?;
                let len = file.len().await?;
                file.close().await.map(|()| len)
            };
            match len.await {
                Ok(len) if len >= block_padded(HEADER_BYTES + payload.len()) as u64 => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(LogFailure::new(LogOperation::Read, &path, error));
                }
                Ok(_) | Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Writes both copies in place, in the three steps that the module describes.
    async fn overwrite_copies(&mut self, payload: &[u8]) -> Result<(), LogFailure> {
        let found = [self.reread(0).await?, self.reread(1).await?];
        let newest = usize::from(found[1].generation() >= found[0].generation());
        let path = self.path(newest);
        let synced = async {
            let file = self.env.open(&path, OpenMode::Durable).await?;
            file.sync().await?;
            file.close().await?;
            self.env.sync_dir(&self.dir).await
        };
        synced.await.map_err(|source| LogFailure::new(LogOperation::Sync, &path, source))?;
        if let Some(generation) = found[newest].generation() {
            self.generation = generation;
            self.advance_generation(2);
            self.overwrite([1 - newest, newest], &found[newest].payload).await?;
        }
        self.advance_generation(1);
        self.overwrite([0, 1], payload).await
    }

    /// Durably overwrites one copy after the other.
    async fn overwrite(&self, order: [usize; 2], payload: &[u8]) -> Result<(), LogFailure> {
        let buf = Rc::new(self.encoded(payload, 0));
        for path in order.map(|place| self.path(place)) {
            let written = async {
                let file = self.env.open(&path, OpenMode::Durable).await?;
                file.write_at(Rc::clone(&buf), 0).await?;
                file.close().await
            };
            written.await.map_err(|source| LogFailure::new(LogOperation::WriteCopy, &path, source))?;
        }
        Ok(())
    }

    /// Replaces one copy after the other by a new file.
    async fn replace_copies(&mut self, payload: &[u8], copies: Copies) -> Result<(), LogFailure> {
        self.advance_generation(1);
        let may_grow = self.kind == TwoCopyKind::Manifest && payload.len() > BLOCK_BYTES / 2;
        let buf = Rc::new(self.encoded(payload, if may_grow { BLOCK_BYTES } else { 0 }));
        for (place, name) in self.kind.names().into_iter().enumerate() {
            if copies == Copies::One && place > 0 {
                continue;
            }
            if copies == Copies::OldWins && place as u64 != self.generation % 2 {
                continue;
            }
            let path = self.dir.join(name);
            let fresh = self.dir.join(format!("{name}.new"));
            let failed = |source| LogFailure::new(LogOperation::WriteCopy, &path, source);
            self.replace(&path, &fresh, &buf).await.map_err(failed)?;
            if copies == Copies::Unsynced {
                continue;
            }
            self.env.sync_dir(&self.dir).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn replace(&self, path: &Path, fresh: &Path, buf: &Rc<E::Buf>) -> io::Result<()> {
        match self.env.remove(fresh).await {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let file = self.env.open(fresh, OpenMode::Create).await?;
        file.write_at(Rc::clone(buf), 0).await?;
        file.sync().await?;
        file.close().await?;
        self.env.rename(fresh, path).await
    }

    fn encoded(&self, payload: &[u8], spare_bytes: usize) -> E::Buf {
        let mut buf = self.env.buf(block_padded(HEADER_BYTES + payload.len()) + spare_bytes);
        encode_into(buf.as_mut(), self.kind, self.generation, payload);
        buf
    }
}

/// A copy of a file that is written once, without an executor.
#[doc(hidden)]
#[must_use]
pub fn encode(kind: TwoCopyKind, payload: &[u8]) -> Vec<u8> {
    let mut out = vec![0; block_padded(HEADER_BYTES + payload.len())];
    encode_into(&mut out, kind, 1, payload);
    out
}

fn encode_into(out: &mut [u8], kind: TwoCopyKind, generation: u64, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("at most PAYLOAD_BYTES_MAX");
    put_u32(out, 0, MAGIC);
    put_u32(out, 4, u32::from(FORMAT) | u32::from(kind.number()) << 16);
    put_u64(out, 8, generation);
    put_u32(out, 16, length);
    out[HEADER_BYTES..HEADER_BYTES + payload.len()].copy_from_slice(payload);
    let sum = checksum(&out[..CHECKSUM_AT], payload);
    put_u32(out, CHECKSUM_AT, sum);
}

async fn read_copy<E: Env>(env: &E, path: &Path, kind: TwoCopyKind) -> Result<Found, OpenError> {
    let nothing = |state| Ok(Found { state, payload: Vec::new() });
    let read = async || read_whole(env, path).await;
    let bytes = match read_with_retries(env, &RetryBudget::default(), read).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(_)) => return nothing(CopyState::Unreadable),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return nothing(CopyState::Missing),
        Err(error) => return Err(LogFailure::new(LogOperation::Read, path, error).into()),
    };
    match decode(&bytes, kind) {
        Some(Copy { format: FORMAT, generation, payload }) => {
            Ok(Found { state: CopyState::Intact { generation }, payload: payload.to_vec() })
        }
        Some(Copy { format, .. }) => {
            Err(OpenError::Format { file: path.to_path_buf(), found: format, known: FORMAT })
        }
        None => nothing(CopyState::Damaged),
    }
}

async fn read_whole<E: Env>(env: &E, path: &Path) -> io::Result<Vec<u8>> {
    let file = env.open(path, OpenMode::Read).await?;
    let most = block_padded(HEADER_BYTES + PAYLOAD_BYTES_MAX) as u64;
    let len = usize::try_from(file.len().await?.min(most)).unwrap_or(usize::MAX);
    let bytes = file.read_at(0, len).await?;
    file.close().await?;
    Ok(bytes)
}

/// A complete copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copy<'a> {
    /// Format version. The payload has a known format only if this is [`FORMAT`].
    pub format: u16,
    pub generation: u64,
    pub payload: &'a [u8],
}

/// Decodes a copy; `None` if it is incomplete, invalid or of another kind.
#[must_use]
pub fn decode(bytes: &[u8], kind: TwoCopyKind) -> Option<Copy<'_>> {
    let mut fields = SliceReader::new(bytes);
    let magic = fields.u32().ok()?;
    let format_and_kind = fields.u32().ok()?;
    let generation = fields.u64().ok()?;
    let length = fields.u32().ok()?;
    let stored = fields.u32().ok()?;
    let payload = fields.take(length as usize).ok()?;
    let right = magic == MAGIC
        && format_and_kind >> 16 == u32::from(kind.number())
        && stored == checksum(bytes.get(..CHECKSUM_AT)?, payload);
    let format = u16::try_from(format_and_kind & 0xFFFF).ok()?;
    right.then_some(Copy { format, generation, payload })
}

fn checksum(header: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(payload);
    hasher.finalize()
}

//! The backup format: one file with the snapshot of every shard, each at a revision of its own.
//!
//! A snapshot of one file is stored as that table. Otherwise its files and their listing take the place of
//! the table.
//!
//! Format 1 holds the hashed shards. In format 2 the etcd keyspace and the system group follow them as
//! two further parts; `shards` counts the hashed shards in the header, and all parts in the trailer. Format 3
//! adds a part for each created keyspace, with ascending but sparse ids, and then the *list* of keyspaces
//! from the catalog. A finalized cluster writes format 4, which may have any of these layouts, and lists its
//! features: 1 the two further parts, 2 stored answers of batches.
//!
//! A mirror that was loading has only some of its keys. Its part has the revision 0, and one byte in place of
//! a table.
//!
//! This module does no IO: a [`BackupWriter`] creates the records between the
//! tables, and a [`BackupReader`] verifies the bytes of a file and returns its content.
//!
//! # File format
//!
//! Numbers are little-endian with fixed widths.
//!
//! ```text
//! ┌────────┬──────────────────────────┬──────────────────────────┬─ … ─┬──────┬─────────┐
//! │ header │ part │ table │ checksum  │ part │ table │ checksum  │     │ list │ trailer │
//! └────────┴──────────────────────────┴──────────────────────────┴─ … ─┴──────┴─────────┘
//!            shard 0                    shard 1                    all shards, in order
//!
//! header, 64 bytes
//!    0  checksum: u64           20  shards: u32       36  node: u32, which created it
//!    8  magic: u64              24  cluster: u64      40  made: u64, milliseconds since 1970
//!   16  format: u32, 1 to 4     32  nodes: u32        48  keyspaces: u32, their parts; 0 before format 3
//!                                                     52  list: u32, its length; 0 before format 3
//!                                                     56  features: u32; 0 before format 4
//!
//! part, 72 bytes
//!    0  checksum: u64           20  zeros             40  term: u64, of that entry
//!    8  magic: u64              24  revision: u64     48  length: u64, of the table, at least 1
//!   16  shard: u32              32  index: u64        56  keys: u64
//!                                                     64  bytes: u64, of keys and values
//!
//! checksum, 8 bytes: of the table
//!
//! trailer, 48 bytes
//!    0  checksum: u64           16  length: u64, of everything before the trailer
//!    8  magic: u64              24  shards: u32      28  zeros      32  hash: u128, of everything before it
//! ```
//!
//! The checksums of header, part and trailer cover their own bytes from offset 8; the checksum after a table
//! covers the table. They are XXH3-64, seeded with the file offset of the covered record or table. The hash
//! is XXH3-128. [`table`](super::table) documents the format of tables, which contain their own checksums.
//!
//! # Error detection
//!
//! The reader rejects files that are truncated, have trailing bytes or flipped bits, or combine parts of
//! several backups. The hash covers every byte before the trailer, and the trailer has a checksum. The
//! checksums of the parts locate an error early and make each length safe to use before the hash is verified.
//!
//! Invariants:
//! - The reader accepts exactly the bytes that a writer creates for the same header and parts.
//! - The reader buffers at most one record and the list, regardless of the lengths in the file.
//!
//! This module does not look into the tables or the list. The caller checks that they match the parts.

use std::fmt;

use distribkv_base::codec::Sink;
use distribkv_base::ids::{ClusterId, Index, NodeId, Revision, ShardId, Term};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::table::{u32_at, u64_at};

/// The newest format version.
pub const BACKUP_FORMAT: u32 = 4;
/// The features of format 4.
const WITH_GROUPS: u32 = 1;
const WITH_BATCHES: u32 = 2;
/// The maximum number of shards in a backup, which is the number of slots.
pub const BACKUP_SHARDS_MAX: u32 = 16_384;

/// "kvbackup" as a number.
const HEADER_MAGIC: u64 = u64::from_le_bytes(*b"kvbackup");
/// "kvbshard" as a number.
const PART_MAGIC: u64 = u64::from_le_bytes(*b"kvbshard");
/// "kvb-end\0" as a number.
const TRAILER_MAGIC: u64 = u64::from_le_bytes(*b"kvb-end\0");

const HEADER_BYTES: usize = 64;
const PART_BYTES: usize = 72;
const CHECKSUM_BYTES: usize = 8;
const TRAILER_BYTES: usize = 48;
/// The list is part of a catalog, which is smaller.
const LIST_BYTES_MAX: u32 = 1 << 20;

/// The origin of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupHeader {
    pub cluster: ClusterId,
    /// The number of its shards: 1 to [`BACKUP_SHARDS_MAX`].
    pub shards: u32,
    /// Whether the two additional groups follow the shards: from format 2 on.
    pub has_groups: bool,
    /// The number of its nodes.
    pub nodes: u32,
    /// The node that created the backup.
    pub node: NodeId,
    /// The start of the backup by that node's clock, in milliseconds since 1970.
    pub made_ms: u64,
}

/// The fields that formats 3 and 4 add to the header. They are 0 in earlier formats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Additions {
    parts: u32,
    list_bytes: u32,
    is_finalized: bool,
}

/// The record of one shard, which precedes its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupPart {
    pub shard: ShardId,
    /// The revision of the table.
    pub revision: Revision,
    /// The last log entry that the table includes.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The length of the table in bytes.
    pub length: u64,
    /// The number of keys.
    pub keys: u64,
    /// The total length of keys and values.
    pub bytes: u64,
}

/// The hash of a backup, which identifies it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackupHash(pub u128);

impl fmt::Display for BackupHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The content of a completely verified backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    pub header: BackupHeader,
    /// The shards, any additional groups and any created keyspaces, each with the file offset of its table.
    pub parts: Vec<(BackupPart, u64)>,
    pub hash: BackupHash,
    /// The length of the file in bytes.
    pub length: u64,
}

impl BackupSummary {
    /// The parts of the hashed shards.
    pub fn shards(&self) -> impl Iterator<Item = &BackupPart> {
        self.parts.iter().take(self.header.shards as usize).map(|(part, _)| part)
    }

    /// The parts of the additional groups; none in format 1.
    pub fn groups(&self) -> impl Iterator<Item = &BackupPart> {
        self.parts.iter().skip(self.header.shards as usize).take(2).map(|(part, _)| part)
    }

    /// The parts of the created keyspaces; none before format 3.
    pub fn keyspaces(&self) -> impl Iterator<Item = &BackupPart> {
        self.parts.iter().skip(self.header.parts() as usize).map(|(part, _)| part)
    }
}

/// Creates all bytes of a backup except the tables, which the caller writes between them.
pub struct BackupWriter {
    hash: Xxh3,
    position: u64,
    order: PartOrder,
    table: Option<OpenPart>,
    list: Vec<u8>,
}

/// Counts the parts, and checks their ids.
#[derive(Default)]
struct PartOrder {
    /// The number of parts with consecutive ids.
    consecutive: u32,
    total: u32,
    seen: u32,
    /// The lowest id that may follow.
    next: u64,
}

impl PartOrder {
    fn new(header: &BackupHeader, counts: Additions) -> Self {
        Self { consecutive: header.parts(), total: header.parts() + counts.parts, seen: 0, next: 0 }
    }

    fn add(&mut self, shard: ShardId) -> Result<(), BackupErrorKind> {
        let (wanted, found) = (self.next, u64::from(shard.0));
        let is_in_order = if self.seen < self.consecutive { found == wanted } else { found >= wanted };
        if !is_in_order || self.is_complete() {
            return Err(BackupErrorKind::Shard { wanted, found });
        }
        self.seen += 1;
        self.next = found + 1;
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.seen == self.total
    }
}

/// The table that is currently written or read.
struct OpenPart {
    checksum: Xxh3,
    left: u64,
}

impl BackupWriter {
    /// Starts a backup. Returns the bytes of its header.
    #[must_use]
    pub fn new(header: &BackupHeader) -> (Self, Vec<u8>) {
        Self::with_keyspaces(header, 0, Vec::new())
    }

    /// Like [`Self::new`], with this number of parts for created keyspaces. A list makes it format 3.
    #[doc(hidden)]
    #[must_use]
    pub fn with_keyspaces(header: &BackupHeader, parts: u32, list: Vec<u8>) -> (Self, Vec<u8>) {
        Self::with_features(header, parts, list, false)
    }

    /// Like [`Self::with_keyspaces`], for a cluster that may be finalized.
    #[doc(hidden)]
    #[must_use]
    pub fn with_features(
        header: &BackupHeader,
        parts: u32,
        list: Vec<u8>,
        is_finalized: bool,
    ) -> (Self, Vec<u8>) {
        let counts = Additions { parts, list_bytes: list.len().try_into().unwrap_or(u32::MAX), is_finalized };
        assert!(header.is_valid(counts), "{} shards in a backup, and {counts:?}", header.shards);
        let order = PartOrder::new(header, counts);
        let mut writer = Self { hash: Xxh3::new(), position: 0, order, table: None, list };
        let bytes = header.encode(counts);
        writer.advance(&bytes);
        (writer, bytes)
    }

    /// Starts the next shard. Returns the bytes that precede its table.
    pub fn begin_part(&mut self, part: &BackupPart) -> Vec<u8> {
        assert!(self.table.is_none(), "shard {} starts before the last table is complete", part.shard);
        let added = self.order.add(part.shard);
        assert!(added.is_ok(), "shard {} instead of {}", part.shard, self.order.next);
        assert!(part.length > 0, "the table of shard {} is empty", part.shard);
        let bytes = part.encode(self.position);
        self.advance(&bytes);
        self.table = Some(OpenPart { checksum: Xxh3::with_seed(self.position), left: part.length });
        bytes
    }

    /// Accounts for the next bytes of a table. After the last ones, returns the checksum that follows the
    /// table.
    pub fn pass_table(&mut self, bytes: &[u8]) -> Option<[u8; CHECKSUM_BYTES]> {
        self.advance(bytes);
        let Some(table) = &mut self.table else { panic!("{} bytes outside of a table", bytes.len()) };
        let passed = bytes.len() as u64;
        assert!(passed <= table.left, "{passed} bytes exceed the remaining {} of the table", table.left);
        table.checksum.update(bytes);
        table.left -= passed;
        if table.left > 0 {
            return None;
        }
        let checksum = table.checksum.digest().to_le_bytes();
        self.table = None;
        self.advance(&checksum);
        Some(checksum)
    }

    /// Completes the backup. Returns the bytes of its list and its trailer.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        let (shards, had) = (self.order.total, self.order.seen);
        assert!(self.table.is_none() && had == shards, "a backup of {shards} shards ends after {had}");
        let list = std::mem::take(&mut self.list);
        self.advance(&list);
        let hash = BackupHash(self.hash.digest128());
        [list, encode_trailer(self.position, shards, hash)].concat()
    }

    fn advance(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.position += bytes.len() as u64;
    }
}

/// Reads a backup in pieces and verifies every byte.
pub struct BackupReader {
    stage: Stage,
    /// The received bytes of the current record.
    record: Vec<u8>,
    hash: Xxh3,
    position: u64,
    header: Option<BackupHeader>,
    parts: Vec<(BackupPart, u64)>,
    order: PartOrder,
    list_bytes: usize,
    list: Vec<u8>,
    hash_found: BackupHash,
    is_finalized: bool,
}

/// The next part of the file.
enum Stage {
    Header,
    Part,
    Table(Box<OpenPart>),
    Checksum(u64),
    List,
    Trailer,
    End,
}

impl Default for BackupReader {
    fn default() -> Self {
        Self {
            stage: Stage::Header,
            record: Vec::with_capacity(PART_BYTES),
            hash: Xxh3::new(),
            position: 0,
            header: None,
            parts: Vec::new(),
            order: PartOrder::default(),
            list_bytes: 0,
            list: Vec::new(),
            hash_found: BackupHash::default(),
            is_finalized: false,
        }
    }
}

impl BackupReader {
    /// Whether the header is that of a finalized cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn is_finalized(&self) -> bool {
        self.is_finalized
    }

    /// Processes the next bytes of the file.
    ///
    /// # Errors
    /// If the bytes are invalid. The reader must not be used afterwards.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<(), BackupError> {
        while !bytes.is_empty() {
            bytes = match &mut self.stage {
                Stage::Table(table) => {
                    let taken = usize::try_from(table.left).unwrap_or(usize::MAX).min(bytes.len());
                    let (of_table, rest) = bytes.split_at(taken);
                    table.checksum.update(of_table);
                    table.left -= taken as u64;
                    self.hash.update(of_table);
                    self.position += taken as u64;
                    if table.left == 0 {
                        self.stage = Stage::Checksum(table.checksum.digest());
                    }
                    rest
                }
                Stage::End => return Err(self.wrong(BackupErrorKind::Long)),
                Stage::Header | Stage::Part | Stage::Checksum(_) | Stage::List | Stage::Trailer => {
                    self.gather(bytes)?
                }
            };
        }
        Ok(())
    }

    /// The header and the position of the first shard, once they have arrived.
    #[must_use]
    pub fn first_part(&self) -> Option<(BackupHeader, BackupPart)> {
        Some((self.header?, self.parts.first()?.0))
    }

    /// The parts that have begun, each with the offset of its table.
    #[doc(hidden)]
    #[must_use]
    pub fn parts(&self) -> &[(BackupPart, u64)] {
        &self.parts
    }

    /// Like [`Self::finish`], and also returns the list of keyspaces. It is empty before format 3. `decode`
    /// gets it with the number of hashed shards and the groups of created keyspaces.
    #[doc(hidden)]
    pub fn finish_with_list<T>(
        mut self,
        decode: impl FnOnce(&[u8], u32, &[ShardId]) -> Option<T>,
    ) -> Result<(BackupSummary, T), BackupError> {
        let list = std::mem::take(&mut self.list);
        let summary = self.finish()?;
        let groups: Vec<_> = summary.keyspaces().map(|part| part.shard).collect();
        let offset = summary.length - (list.len() + TRAILER_BYTES) as u64;
        let decoded = decode(&list, summary.header.shards, &groups);
        Ok((summary, decoded.ok_or(BackupError { offset, kind: BackupErrorKind::Field })?))
    }

    /// Ends the file.
    ///
    /// # Errors
    /// If the backup is incomplete.
    pub fn finish(self) -> Result<BackupSummary, BackupError> {
        match (&self.stage, self.header) {
            (Stage::End, Some(header)) => {
                let (hash, length) = (self.hash_found, self.position);
                Ok(BackupSummary { header, parts: self.parts, hash, length })
            }
            _ => Err(BackupError {
                offset: self.position + self.record.len() as u64,
                kind: BackupErrorKind::Short,
            }),
        }
    }

    /// Adds bytes to the current record, and processes the record once it is complete. Returns the unused
    /// bytes.
    fn gather<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], BackupError> {
        let wanted = match self.stage {
            Stage::Header => HEADER_BYTES,
            Stage::Part => PART_BYTES,
            Stage::Checksum(_) => CHECKSUM_BYTES,
            Stage::List => self.list_bytes,
            Stage::Trailer => TRAILER_BYTES,
            Stage::Table(_) | Stage::End => panic!("no record at {}", self.position),
        };
        let (taken, rest) = bytes.split_at((wanted - self.record.len()).min(bytes.len()));
        self.record.extend_from_slice(taken);
        if self.record.len() == wanted {
            let record = std::mem::take(&mut self.record);
            self.stage = self.take(&record)?;
            self.position += wanted as u64;
            self.record = record;
            self.record.clear();
        }
        Ok(rest)
    }

    /// Processes a complete record. Returns the next stage.
    fn take(&mut self, record: &[u8]) -> Result<Stage, BackupError> {
        let at = self.position;
        let wrong = |kind| BackupError { offset: at, kind };
        match &self.stage {
            Stage::Header => {
                let (header, counts) = BackupHeader::decode(record).map_err(wrong)?;
                self.header = Some(header);
                self.is_finalized = counts.is_finalized;
                self.order = PartOrder::new(&header, counts);
                self.list_bytes = counts.list_bytes as usize;
                self.hash.update(record);
                Ok(Stage::Part)
            }
            Stage::Part => {
                let part = BackupPart::decode(record, at).map_err(wrong)?;
                self.order.add(part.shard).map_err(wrong)?;
                self.hash.update(record);
                let table_at = at + PART_BYTES as u64;
                self.parts.push((part, table_at));
                let table = OpenPart { checksum: Xxh3::with_seed(table_at), left: part.length };
                Ok(Stage::Table(Box::new(table)))
            }
            Stage::Checksum(computed) => {
                if u64_at(record, 0) != *computed {
                    return Err(wrong(BackupErrorKind::Checksum));
                }
                self.hash.update(record);
                let after_parts = if self.list_bytes > 0 { Stage::List } else { Stage::Trailer };
                Ok(if self.order.is_complete() { after_parts } else { Stage::Part })
            }
            Stage::List => {
                self.hash.update(record);
                self.list = record.to_vec();
                Ok(Stage::Trailer)
            }
            Stage::Trailer => {
                let hash = BackupHash(self.hash.digest128());
                if record != encode_trailer(at, self.order.total, hash) {
                    return Err(wrong(BackupErrorKind::Checksum));
                }
                self.hash_found = hash;
                Ok(Stage::End)
            }
            Stage::Table(_) | Stage::End => panic!("no record at {at}"),
        }
    }

    fn wrong(&self, kind: BackupErrorKind) -> BackupError {
        BackupError { offset: self.position, kind }
    }
}

impl BackupHeader {
    /// The number of parts in the file, without those of created keyspaces.
    #[must_use]
    pub fn parts(&self) -> u32 {
        self.shards + if self.has_groups { 2 } else { 0 }
    }

    fn encode(&self, counts: Additions) -> Vec<u8> {
        let mut out = begin_record(HEADER_MAGIC);
        let layout = if counts.list_bytes > 0 { 3 } else { 1 + u32::from(self.has_groups) };
        out.u32(if counts.is_finalized { 4 } else { layout });
        out.u32(self.shards);
        out.u64(self.cluster.0);
        out.u32(self.nodes);
        out.u32(self.node.0);
        out.u64(self.made_ms);
        out.u32(counts.parts);
        out.u32(counts.list_bytes);
        if counts.is_finalized {
            out.u32(WITH_BATCHES | if self.has_groups { WITH_GROUPS } else { 0 });
        }
        finish_record(out, HEADER_BYTES, 0)
    }

    fn is_valid(&self, counts: Additions) -> bool {
        let has_list = self.has_groups && (1..=LIST_BYTES_MAX).contains(&counts.list_bytes);
        (1..=BACKUP_SHARDS_MAX).contains(&self.shards)
            && counts.parts <= BACKUP_SHARDS_MAX
            && (has_list || (counts.parts == 0 && counts.list_bytes == 0))
    }

    fn decode(record: &[u8]) -> Result<(Self, Additions), BackupErrorKind> {
        if u64_at(record, 8) != HEADER_MAGIC {
            return Err(BackupErrorKind::NotABackup);
        }
        let format = u32_at(record, 16);
        let features = u32_at(record, 56);
        let header = Self {
            has_groups: if format == 4 { features & WITH_GROUPS != 0 } else { format >= 2 },
            cluster: ClusterId(u64_at(record, 24)),
            shards: u32_at(record, 20),
            nodes: u32_at(record, 32),
            node: NodeId(u32_at(record, 36)),
            made_ms: u64_at(record, 40),
        };
        if u64_at(record, 0) != checksum(record, 0) {
            return Err(BackupErrorKind::Checksum);
        }
        if !(1..=BACKUP_FORMAT).contains(&format) || (format == 4 && features > WITH_GROUPS | WITH_BATCHES) {
            return Err(BackupErrorKind::Format { found: format });
        }
        let counts = Additions {
            parts: u32_at(record, 48),
            list_bytes: u32_at(record, 52),
            is_finalized: format == 4,
        };
        let is_whole = record == header.encode(counts);
        (header.is_valid(counts) && is_whole).then_some((header, counts)).ok_or(BackupErrorKind::Field)
    }
}

impl BackupPart {
    /// The part of a loading mirror.
    #[doc(hidden)]
    #[must_use]
    pub fn omitted(shard: ShardId) -> Self {
        Self { shard, revision: Revision(0), index: Index(0), term: Term(0), length: 1, keys: 0, bytes: 0 }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_omitted(&self) -> bool {
        *self == Self::omitted(self.shard)
    }

    fn encode(&self, at: u64) -> Vec<u8> {
        let mut out = begin_record(PART_MAGIC);
        out.u32(self.shard.0);
        out.u32(0);
        for field in [self.revision.0, self.index.0, self.term.0, self.length, self.keys, self.bytes] {
            out.u64(field);
        }
        finish_record(out, PART_BYTES, at)
    }

    fn decode(record: &[u8], at: u64) -> Result<Self, BackupErrorKind> {
        let part = Self {
            shard: ShardId(u32_at(record, 16)),
            revision: Revision(u64_at(record, 24)),
            index: Index(u64_at(record, 32)),
            term: Term(u64_at(record, 40)),
            length: u64_at(record, 48),
            keys: u64_at(record, 56),
            bytes: u64_at(record, 64),
        };
        if u64_at(record, 0) != checksum(record, at) {
            return Err(BackupErrorKind::Checksum);
        }
        let is_whole = record == part.encode(at);
        (part.length > 0 && is_whole).then_some(part).ok_or(BackupErrorKind::Field)
    }
}

fn encode_trailer(at: u64, shards: u32, hash: BackupHash) -> Vec<u8> {
    let mut out = begin_record(TRAILER_MAGIC);
    out.u64(at);
    out.u32(shards);
    out.u32(0);
    out.extend_from_slice(&hash.0.to_le_bytes());
    finish_record(out, TRAILER_BYTES, at)
}

/// Starts a record with space for its checksum.
fn begin_record(magic: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(PART_BYTES);
    out.u64(0);
    out.u64(magic);
    out
}

/// Pads a record with zeros and writes its checksum. `at` is its offset in the file.
fn finish_record(mut out: Vec<u8>, length: usize, at: u64) -> Vec<u8> {
    assert!(out.len() <= length, "{} bytes in a record of {length}", out.len());
    out.resize(length, 0);
    let sum = checksum(&out, at);
    out[..CHECKSUM_BYTES].copy_from_slice(&sum.to_le_bytes());
    out
}

/// Computes the checksum of a record, which covers everything after the checksum field.
fn checksum(record: &[u8], at: u64) -> u64 {
    xxh3_64_with_seed(&record[CHECKSUM_BYTES..], at)
}

/// An invalid backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupError {
    /// The file offset of the invalid record, or of the end of the file.
    pub offset: u64,
    /// The kind of error.
    pub kind: BackupErrorKind,
}

/// The reason why a backup is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupErrorKind {
    /// The file does not start with the magic number of a backup.
    NotABackup,
    /// The format version is not supported.
    Format {
        /// The version in the file.
        found: u32,
    },
    /// The file is truncated.
    Short,
    /// The file has bytes after the trailer.
    Long,
    /// A checksum does not match.
    Checksum,
    /// A field has an invalid value.
    Field,
    /// The shards are not in order.
    Shard {
        /// The expected shard.
        wanted: u64,
        /// The shard in the file.
        found: u64,
    },
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offset = self.offset;
        match self.kind {
            BackupErrorKind::NotABackup => f.write_str("not a backup file, nor a snapshot of etcd"),
            BackupErrorKind::Format { found: BACKUP_FORMAT } => {
                write!(f, "the backup has a feature of a later version")
            }
            BackupErrorKind::Format { found } => {
                write!(f, "backup format {found} is not supported, this build reads up to {BACKUP_FORMAT}")
            }
            BackupErrorKind::Short => write!(f, "the backup is truncated at byte {offset}"),
            BackupErrorKind::Long => write!(f, "trailing bytes after the end of the backup at byte {offset}"),
            BackupErrorKind::Checksum => write!(f, "checksum mismatch in the backup at byte {offset}"),
            BackupErrorKind::Field => write!(f, "invalid field in the backup at byte {offset}"),
            BackupErrorKind::Shard { wanted, found } => {
                write!(f, "the backup has shard {found} instead of shard {wanted} at byte {offset}")
            }
        }
    }
}

impl std::error::Error for BackupError {}

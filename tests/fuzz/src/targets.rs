//! The code that runs on each input of a fuzz target. It is included by the fuzz targets, which are programs
//! of their own, and by `tests/parts/fuzz_corpus.rs`, which replays their corpus. Both provide the module
//! `log_mem`.
//!
//! Almost every format has checksums, which a fuzzer cannot guess. Each input is therefore used twice:
//! unchanged, and *sealed*, that is, placed into its format with valid checksums. The result is decoded,
//! opened or read as in the product. Results that can be compared are: encoding and decoding must round-trip,
//! and a directory without findings by `verify` must open.
//!
//! ```text
//! segment     batches: length u16 | sequence i8 | durable i8 | count u8 | flags u8 | records
//! table       pages: length u16 | the first bytes of the page; a run, a value file or a listing
//! manifest    a copy of the file, or the payload of one
//! peer_frame  a frame, or the payload of one, or one parcel, or a command, a query or an answer
//! grpc_frame  method u8 | chunk size u8 | a stream, or one message; for shard batches also an answer
//! http1       the client's bytes
//! http2       chunk size u8 | the client's bytes, with or without the preface
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use distribkv::host::frame;
use distribkv::inspect::{Files, Report, Selection, dump, verify};
use distribkv_base::http2::frame::{PREFACE, write_settings};
use distribkv_base::ids::{LaneId, ShardId};
use distribkv_base::planted::Planted;
use distribkv_cluster::admission::{HELLO_BYTES, Hello, Introduction, Invitation, VERDICT_BYTES, Verdict};
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::Catalog;
use distribkv_edge::{EdgeLimits, Encoding, RequestBounds, UNARY_METHODS, requests_of};
use distribkv_log::format::batch::{BATCH_HEADER_BYTES, Batch, FORMAT, Place, SegmentId, batch_bytes};
use distribkv_log::format::record::{Record, RecordError};
use distribkv_log::format::segment::{decode_segment_header, encode_segment_header, segment_name};
use distribkv_log::metadata::identity;
use distribkv_log::metadata::instance::InstanceRecord;
use distribkv_log::metadata::manifest::{Manifest, SegmentMeta, TableRef, table_name};
use distribkv_log::metadata::reach::Reach;
use distribkv_log::metadata::starts::Starts;
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};
use distribkv_log::{Lane, LaneConfig, OpenError};
use distribkv_raft as raft;
use distribkv_shard::route::call::Request;
use distribkv_shard::route::parcel::Parcel;
use distribkv_state::engine::table::{self, Block, Footer, Header, PAGE_BYTES, Part, TableIndex};
use distribkv_state::kv::{self, Command, KvState, Limits, Query};

use crate::log_mem::MemEnv;
use connection::{replay_answered, replay_unanswered};
use distribkv_shard::tables::listing;
use distribkv_state::engine::values::{self, ValueTable};

pub mod access;
pub mod archive;
mod batch;
pub mod connection;
pub mod etcd_request;
pub mod etcd_snapshot;
pub mod gateway;
pub mod keyspace;

const BLOCK: usize = 4096;
const LANE: LaneId = LaneId(0);
const SALT: u64 = 0x5a17;
/// Longer inputs are ignored. This is enough for several segments.
const INPUT_BYTES_MAX: usize = 32 << 10;

/// Parses pipelined HTTP/1 requests. The bytes after a head have no effect on it.
pub fn http1(mut data: &[u8]) {
    let parse = |input| distribkv_edge::web::request::Request::parse(input, BLOCK);
    while let Ok(Some(request)) = parse(data) {
        let (head, rest) = data.split_at(request.bytes);
        assert!(head.len() <= BLOCK && request.parameter("exclude").count() < head.len());
        assert_eq!(parse(&head[..head.len() - 1]), Ok(None));
        assert_eq!(parse(head), Ok(Some(request)));
        data = rest;
    }
}

// ---- directories ----

/// The files of a directory, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory(pub BTreeMap<String, Vec<u8>>);

impl Files for Directory {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let below = |name: &String| {
            let rest =
                if dir.is_empty() { Some(&name[..]) } else { name.strip_prefix(dir)?.strip_prefix('/') };
            rest.map(|rest| rest.split('/').next().unwrap_or_default().to_owned())
        };
        let mut names: Vec<String> = self.0.keys().filter_map(below).collect();
        names.dedup();
        Ok(names)
    }

    fn len(&self, file: &str) -> io::Result<u64> {
        self.0.get(file).map(|bytes| bytes.len() as u64).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn read(&self, file: &str, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let bytes = self.0.get(file).ok_or(io::ErrorKind::NotFound)?;
        let from = usize::try_from(at).unwrap_or(usize::MAX).min(bytes.len());
        Ok(bytes[from..from.saturating_add(len).min(bytes.len())].to_vec())
    }
}

impl Directory {
    /// The directory of a lane with this manifest and these files.
    fn of_lane(manifest: &Manifest, files: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        let copy = intact_copy(TwoCopyKind::Manifest, &manifest.encode());
        let copies = TwoCopyKind::Manifest.names().map(|name| (name.to_owned(), copy.clone()));
        let files = copies.into_iter().chain(files);
        Self(files.map(|(name, bytes)| (format!("lane-0/{name}"), bytes)).collect())
    }

    /// Runs `dump` and `verify` on the directory. Both must terminate without a panic on any contents.
    fn inspected(&self) -> Report {
        let selection = Selection { values: true, ..Selection::default() };
        let dumped = dump(self, selection, &mut |fact| {
            assert!(
                !fact.to_string().contains('\n') && fact.json().starts_with('{'),
                "a fact must be a single line: {fact}"
            );
            Ok(())
        });
        dumped.expect("the directory can be listed");
        let report = verify(self).expect("the directory can be listed");
        report.findings.iter().for_each(|finding| assert!(!finding.to_string().contains('\n')));
        report
    }

    /// An environment with these files.
    pub fn env(&self) -> MemEnv {
        let env = MemEnv::default();
        let files = self.0.iter().map(|(name, bytes)| (Path::new("/").join(name), bytes.clone())).collect();
        env.change(|there| *there = files);
        env
    }
}

const TWO_COPY_KINDS: [TwoCopyKind; 6] = [
    TwoCopyKind::Manifest,
    TwoCopyKind::Identity,
    TwoCopyKind::Starts,
    TwoCopyKind::Members,
    TwoCopyKind::Instance,
    TwoCopyKind::Founding,
];

/// A copy of a two-copy file with a valid checksum.
fn intact_copy(kind: TwoCopyKind, payload: &[u8]) -> Vec<u8> {
    let number: u16 = match kind {
        TwoCopyKind::Manifest => 1,
        TwoCopyKind::Identity => 2,
        TwoCopyKind::Starts => 3,
        TwoCopyKind::Members => 4,
        TwoCopyKind::Instance => 5,
        TwoCopyKind::Founding => 6,
    };
    let mut bytes = b"dKVt".to_vec();
    bytes.extend_from_slice(&two_copy_file::FORMAT.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&1_u64.to_le_bytes());
    bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes);
    hasher.update(payload);
    bytes.extend_from_slice(&hasher.finalize().to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}

/// Splits an input into pieces, each of which follows its length.
fn pieces(mut data: &[u8]) -> Vec<&[u8]> {
    let mut pieces = Vec::new();
    while let Some((length, rest)) = data.split_first_chunk() {
        let (piece, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        pieces.push(piece);
        data = rest;
    }
    pieces
}

// ---- segments ----

/// Fuzzes a segment: decodes its header and its batches, unchanged and sealed, and then opens a lane with
/// them.
pub fn segment(data: &[u8]) {
    if data.len() > INPUT_BYTES_MAX {
        return;
    }
    let place = Place { lane: LANE, segment: SegmentId(1), salt: SALT };
    let _ = decode_segment_header(data);
    let mut padded = data.to_vec();
    padded.resize(data.len().next_multiple_of(BLOCK), 0);
    for block in 0..padded.len() / BLOCK {
        let _ = Batch::decode(&padded[block * BLOCK..], &place);
    }
    let (manifest, files) = sealed_lane(data);
    let report = Directory::of_lane(&manifest, files.clone()).inspected();
    let is_whole = report.findings.iter().all(|finding| finding.file.starts_with("identity"));
    open_lane(Directory::of_lane(&manifest, files), is_whole);
}

/// Builds segments from the batches of an input. Flag 1 ends the segment after the batch, flag 2 records the
/// end in the manifest, flag 4 breaks the checksum chain, and flag 8 flips a bit in the last block.
fn sealed_lane(data: &[u8]) -> (Manifest, Vec<(String, Vec<u8>)>) {
    let mut manifest = Manifest::new(LANE);
    let (mut sequence, mut chain) = (0_u64, 0_u32);
    let mut files = Vec::new();
    let mut body: Vec<u8> = Vec::new();
    let mut place = Place { lane: LANE, segment: manifest.take_segment_id(), salt: SALT };
    let mut end = None;
    for piece in pieces(data) {
        let Some((head, records)) = piece.split_first_chunk::<4>() else { continue };
        let [step, durable, count, flags] = *head;
        sequence = sequence.saturating_add_signed(i64::from(step as i8)).saturating_add(1);
        let known = sequence.saturating_add_signed(i64::from(durable as i8)).saturating_sub(1);
        let before = if flags & 4 == 0 { chain } else { !chain };
        chain = put_batch(&mut body, &place, BatchFields { sequence, known, before, count }, records);
        if flags & 8 != 0 {
            let last = body.len() - 1;
            body[last - last % BLOCK] ^= 1;
        }
        end = (flags & 2 != 0).then_some((sequence, chain));
        if flags & 1 != 0 {
            files.push(close_segment(&mut manifest, &place, &mut body, end.take()));
            place = Place { segment: manifest.take_segment_id(), salt: place.salt + 1, ..place };
        }
    }
    files.push(close_segment(&mut manifest, &place, &mut body, end));
    (manifest, files)
}

/// The fields of a batch header that the input chooses.
struct BatchFields {
    sequence: u64,
    /// The last batch known to be durable.
    known: u64,
    /// The checksum of the previous batch.
    before: u32,
    /// The number of records.
    count: u8,
}

fn put_batch(body: &mut Vec<u8>, place: &Place, fields: BatchFields, records: &[u8]) -> u32 {
    let BatchFields { sequence, known, before, count } = fields;
    let mut bytes = b"dKVb".to_vec();
    bytes.extend_from_slice(&u32::from(FORMAT).to_le_bytes());
    bytes.extend_from_slice(&place.lane.0.to_le_bytes());
    bytes.extend_from_slice(&u32::from(count).to_le_bytes());
    for field in [place.segment.0, sequence, known] {
        bytes.extend_from_slice(&field.to_le_bytes());
    }
    bytes.extend_from_slice(&(records.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&before.to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&place.salt.to_le_bytes());
    hasher.update(&bytes);
    hasher.update(records);
    let chain = hasher.finalize();
    bytes.extend_from_slice(&chain.to_le_bytes());
    assert_eq!(bytes.len(), BATCH_HEADER_BYTES);
    bytes.extend_from_slice(records);
    bytes.resize(batch_bytes(records.len()), 0);
    let batch = Batch::decode(&bytes, place).expect("the batch is sealed");
    let mut again = vec![0; records.len()];
    let mut at = 0;
    let read = batch.each_record(|record: Record<'_>| {
        at = record.encode(&mut again, at);
        Ok::<(), RecordError>(())
    });
    assert!(read.is_err() || again == records, "decoded records must encode to the same bytes");
    body.extend_from_slice(&bytes);
    chain
}

fn close_segment(
    manifest: &mut Manifest,
    place: &Place,
    body: &mut Vec<u8>,
    end: Option<(u64, u32)>,
) -> (String, Vec<u8>) {
    use distribkv_log::format::batch::{BatchSequence, Chain};
    use distribkv_log::metadata::manifest::Mark;
    let mut bytes = vec![0; BLOCK];
    let length = (BLOCK + body.len() + BLOCK) as u64;
    encode_segment_header(&mut bytes, place, length);
    bytes.append(body);
    bytes.resize(bytes.len() + BLOCK, 0);
    let end = end.map(|(sequence, chain)| Mark { sequence: BatchSequence(sequence), chain: Chain(chain) });
    manifest.enter(SegmentMeta { id: place.segment, salt: place.salt, bytes: length, end });
    (segment_name(place.segment), bytes)
}

/// Opens a lane as a node does. A directory without damage must open, and a second start must recover the
/// same state.
fn open_lane(directory: Directory, is_whole: bool) {
    let env = directory.env();
    let config = || LaneConfig {
        damage: distribkv_log::OnDamage::Stop,
        lane: LANE,
        segment_bytes: 4 * BLOCK as u64,
        batch_bytes_max: 2 * BLOCK,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 1 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        planted: Planted::NONE,
    };
    let open = || {
        let its = env.clone();
        env.run(async move { Lane::open(its, Path::new("/lane-0"), config()).await })
    };
    let (lane, recovery) = match open() {
        Ok(opened) => opened,
        Err(error) => {
            assert!(!is_whole, "a directory without damage does not open: {error}");
            assert!(matches!(error, OpenError::Damaged(_) | OpenError::Format { .. }), "{error}");
            return;
        }
    };
    for (shard, found) in &recovery.shards {
        if found.first_index <= found.last_index {
            let (lane, shard, first, last) = (lane.clone(), *shard, found.first_index, found.last_index);
            let read = env.run(async move { lane.read(shard, first, last, 1 << 20).await });
            let _ = read.map(|entries| assert_eq!(entries.first().map(|entry| entry.index), Some(first)));
        }
    }
    env.kill();
    let (_, again) = open().unwrap_or_else(|error| panic!("the second start fails: {error}"));
    assert_eq!(again.shards, recovery.shards, "the second start must recover the same state");
}

// ---- tables ----

/// Fuzzes a table: decodes parts of the unchanged input, and then a file in which every part has a valid
/// checksum.
pub fn table(data: &[u8]) {
    if data.len() > INPUT_BYTES_MAX {
        return;
    }
    let whole = Bytes::copy_from_slice(data);
    let _ = Header::decode(data);
    let _ = Footer::decode(&whole, data.len() as u64);
    let pages = pieces(data).into_iter().flat_map(|piece| {
        let mut page = piece[..piece.len().min(PAGE_BYTES)].to_vec();
        page.resize(PAGE_BYTES, 0);
        page
    });
    let mut file: Vec<u8> = pages.take(64 * PAGE_BYTES).collect();
    if file.len() < 2 * PAGE_BYTES {
        return;
    }
    read_listing(file.clone());
    seal_table(&mut file);
    read_table(&Bytes::from(file.clone()));
    inspect_table(file);
}

fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|eight| eight.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// Writes the magic numbers, lengths and checksums of a table into a file of pages, wherever its offsets
/// point.
fn seal_table(file: &mut [u8]) {
    let length = file.len();
    let footer_at = length - PAGE_BYTES;
    for (at, magic) in [(0, b"kvtable\0"), (footer_at, b"kvtfoot\0")] {
        file[at + 8..at + 16].copy_from_slice(magic);
        let format = if file[at + 16] == 2 { 2_u32 } else { 1 };
        file[at + 16..at + 20].copy_from_slice(&format.to_le_bytes());
        let salt_at = if at == 0 { 24 } else { at + 24 };
        file[salt_at..salt_at + 8].copy_from_slice(&SALT.to_le_bytes());
    }
    file[footer_at + 32..footer_at + 40].copy_from_slice(&(length as u64).to_le_bytes());
    let (index_at, index_length) =
        (word(file, footer_at + 152) as usize, word(file, footer_at + 160) as usize);
    let mut at = index_at;
    while at.saturating_add(16) <= index_at.saturating_add(index_length).min(length) {
        let offset = word(file, at) as usize;
        let sizes = word(file, at + 8);
        let (block, key) = ((sizes & u64::from(u32::MAX)) as usize, (sizes >> 32) as usize);
        seal_part(file, Part::Block, offset, block);
        at = at.saturating_add(16).saturating_add(key);
    }
    for (part, section) in [(Part::Sessions, 104), (Part::Filter, 128), (Part::Index, 152)] {
        let offset = word(file, footer_at + section) as usize;
        let padded = (word(file, footer_at + section + 8) as usize).checked_next_multiple_of(PAGE_BYTES);
        let end = padded.and_then(|padded| offset.checked_add(padded)).filter(|end| *end <= footer_at);
        let Some(bytes) = end.and_then(|end| file.get(offset..end)) else { continue };
        let sum = table::checksum(SALT, part, offset as u64, bytes);
        file[footer_at + section + 16..footer_at + section + 24].copy_from_slice(&sum.to_le_bytes());
    }
    seal_part(file, Part::Header, 0, PAGE_BYTES);
    seal_part(file, Part::Footer, footer_at, PAGE_BYTES);
}

/// Writes the checksum of a part to the beginning of the part.
fn seal_part(file: &mut [u8], part: Part, offset: usize, length: usize) {
    let Some(bytes) = offset.checked_add(length).and_then(|end| file.get_mut(offset..end)) else { return };
    if bytes.len() > 8 {
        let sum = table::checksum(SALT, part, offset as u64, &bytes[8..]);
        bytes[..8].copy_from_slice(&sum.to_le_bytes());
    }
}

/// Reads a table as its shard does: every block and every key.
fn read_table(file: &Bytes) {
    let part = |offset: u64, length: u64| {
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(file.len());
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        file.slice(from..from.saturating_add(length).min(file.len()))
    };
    let length = file.len() as u64;
    let Ok(footer) = Footer::decode(&part(Footer::offset(length), PAGE_BYTES as u64), length) else { return };
    let [index, filter, sessions] = [footer.index, footer.filter, footer.sessions]
        .map(|section| part(section.offset, section.padded_length()));
    if let Ok(index) = TableIndex::open(footer.clone(), &index, &filter) {
        let config = kv::Config::new(footer.header.shard, Limits::DEFAULT);
        let _ = distribkv_state::mvcc::MvccState::without_base(config, index, &sessions);
    }
    let opened = TableIndex::open(footer.clone(), &index, &filter);
    if let Ok(values) = opened.and_then(|index| ValueTable::open(index, &sessions)) {
        read_values(&values, part);
    }
    let Ok(index) = TableIndex::open(footer.clone(), &index, &filter) else { return };
    let mut keys = 0;
    for at in 0..index.blocks() {
        let handle = index.handle(at);
        let Ok(block) = Block::decode(handle, part(handle.offset, handle.length.into())) else { continue };
        keys += block.tuples().count() as u64;
        for entry in block.iter() {
            assert_eq!(block.get(entry.key), Some(entry), "a block must find its own keys");
            let _ = (entry.has_its_digest(), index.locate(entry.key));
        }
    }
    assert!(keys <= length / 40, "{keys} keys in {length} bytes");
    let shard = footer.header.shard;
    if shard.0 < kv::SESSION_SHARDS_MAX {
        let _ = KvState::from_table(kv::Config::new(shard, Limits::DEFAULT), index, &sessions);
    }
}

/// Loads every value of a value file.
fn read_values(file: &ValueTable, part: impl Fn(u64, u64) -> Bytes) {
    for at in 0..file.index().blocks() {
        let (handle, _) = (file.index().handle(at), file.ids_of_block(at));
        let Ok(block) = Block::decode(handle, part(handle.offset, handle.length.into())) else { continue };
        for value in block.iter().filter_map(|entry| values::handle_of(&entry)) {
            let _ = (value.value_id().and_then(|id| file.block_of(id)), file.value(&block, value));
        }
    }
}

/// Decodes pages as the listing of a snapshot, with a valid checksum.
fn read_listing(mut file: Vec<u8>) {
    let last_page = file.len() - PAGE_BYTES;
    file[last_page..][..8].fill(0);
    let sum = table::checksum(0, Part::Footer, 0, &file);
    file[last_page..][..8].copy_from_slice(&sum.to_le_bytes());
    if listing::decode(&file).is_some() {
        assert!(listing::is_start(&file));
        assert_eq!(listing::length_of(&file[last_page..]), Some(file.len() as u64));
    }
}

/// Inspects a lane whose manifest names this file as a table.
fn inspect_table(file: Vec<u8>) {
    let footer_at = file.len() - PAGE_BYTES;
    let shard = ShardId((word(&file, footer_at + 16) >> 32) as u32);
    let [index, term] = [40, 48].map(|at| word(&file, footer_at + at));
    let named = TableRef {
        generation: SALT,
        index: distribkv_base::ids::Index(index.max(1)),
        term: distribkv_base::ids::Term(term.max(1)),
        bytes: file.len() as u64,
        footer_checksum: word(&file, footer_at),
    };
    let mut manifest = Manifest::new(LANE);
    manifest.switch_table(shard, named);
    Directory::of_lane(&manifest, [(table_name(shard, SALT), file)]).inspected();
}

// ---- manifests ----

/// Fuzzes manifests and identities: the input is used as a copy of the file, and as the payload of one.
pub fn manifest(data: &[u8]) {
    if let Some(reach) = Reach::decode(data) {
        let mut block = vec![0; BLOCK];
        reach.encode(&mut block);
        assert_eq!(Reach::decode(&block), Some(reach), "a decoded reach mark must encode to the same one");
    }
    for kind in TWO_COPY_KINDS {
        let payload = two_copy_file::decode(data, kind).map(|copy| copy.payload.to_vec());
        for payload in [payload.as_deref(), Some(data)].into_iter().flatten() {
            read_payload(kind, payload);
        }
    }
    let mut directory = Directory(BTreeMap::new());
    for kind in TWO_COPY_KINDS {
        let dir = if kind == TwoCopyKind::Manifest { "lane-0/" } else { "" };
        let [a, b] = kind.names().map(|name| format!("{dir}{name}"));
        directory.0.insert(a, intact_copy(kind, data));
        directory.0.insert(b, data.to_vec());
    }
    directory.inspected();
    if let Some(manifest) = Manifest::decode(data).filter(|manifest| manifest.lane == LANE) {
        open_lane(Directory::of_lane(&manifest, []), false);
    }
    directory.0.values_mut().for_each(|bytes| *bytes = data.to_vec());
    directory.inspected();
}

fn read_payload(kind: TwoCopyKind, payload: &[u8]) {
    match kind {
        TwoCopyKind::Manifest => {
            if let Some(read) = Manifest::decode_with_marks(payload) {
                assert_eq!(
                    Manifest::decode_with_marks(&read.0.encode_with_marks(&read.1)).as_ref(),
                    Some(&read),
                    "a manifest must round-trip"
                );
            }
        }
        TwoCopyKind::Members => {
            if let Some(read) = Catalog::decode(payload) {
                assert_eq!(Catalog::decode(&read.encode()), Some(read), "a catalog must round-trip");
            }
            drop(Invitation::decode(payload).map(|read| read.starts(distribkv_base::ids::NodeId(1))));
        }
        TwoCopyKind::Starts => {
            if let Some(read) = Starts::decode(payload) {
                assert_eq!(Starts::decode(&read.encode()), Some(read), "the starts must round-trip");
            }
        }
        TwoCopyKind::Instance => {
            assert!(InstanceRecord::decode(payload).is_none_or(|read| read.encode() == payload));
            assert!(Introduction::decode(payload).is_none_or(|read| read.encode() == payload));
        }
        TwoCopyKind::Founding => {
            drop(Settings::of_layers(&[(String::new(), String::from_utf8_lossy(payload).into())]));
        }
        TwoCopyKind::Identity => drop(identity::decode(payload, Path::new("identity-a"))),
    }
}

// ---- links ----

/// Fuzzes a link: the input is used as a sequence of frames, as the payload of one frame, and as one parcel.
pub fn peer_frame(data: &[u8]) {
    if let Some(hello) = data.first_chunk::<HELLO_BYTES>() {
        let hello = Hello::decode(hello);
        assert_eq!(Hello::decode(&hello.encode()), hello, "a hello must round-trip");
    }
    if let Some(verdict) = data.first_chunk::<VERDICT_BYTES>().and_then(Verdict::decode) {
        assert_eq!(Verdict::decode(&verdict.encode()), Some(verdict), "a verdict must round-trip");
    }
    read_frames(data);
    batch::bodies(data);
    let one_parcel = [&(data.len() as u32).to_le_bytes(), data].concat();
    for payload in [data, &one_parcel[..]] {
        let mut framed = (payload.len() as u32).to_le_bytes().to_vec();
        framed.extend_from_slice(&crc32fast::hash(payload).to_le_bytes());
        framed.extend_from_slice(payload);
        read_frames(&framed);
    }
    if let Ok(message) = raft::Message::decode(Bytes::copy_from_slice(data)) {
        let mut again = Vec::new();
        message.encode(&mut again);
        assert!(again == data, "a message must have a single encoding");
    }
}

fn read_frames(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(parcels)) = frame::decode(&mut buffer) {
        for parcel in parcels {
            let mut bytes = Vec::new();
            parcel.encode(&mut bytes);
            assert_eq!(Parcel::decode(bytes.into()), Ok(parcel), "a parcel must round-trip");
        }
    }
}

// ---- streams ----

/// Fuzzes a gRPC request: the input is used as a stream, and as a single message. The result must not depend
/// on the size of the chunks.
pub fn grpc_frame(data: &[u8]) {
    let [method, cuts, rest @ ..] = data else { return };
    let method = match method {
        200..208 => "Wait",
        208..224 => "Exchange",
        224..240 => "ShardBatch",
        240.. => "Batch",
        _ => UNARY_METHODS[usize::from(*method) % UNARY_METHODS.len()],
    };
    if method == "ShardBatch" {
        batch::response(*cuts, rest);
    } else if method == "Exchange" {
        batch::exchange_response(rest);
    }
    let bounds = RequestBounds {
        limits: Limits::DEFAULT,
        shards: 8,
        message_bytes_max: 4 << 20,
        in_flight_bytes_max: 16 << 20,
        encoding: Encoding::Gzip,
    };
    let message = |flag: u8| [&[flag], &(rest.len() as u32).to_be_bytes()[..], rest].concat();
    for stream in [rest, &message(0), &message(1)] {
        let requests = |size: usize| {
            let chunks = stream.chunks(size.max(1)).map(Bytes::copy_from_slice);
            requests_of(method, chunks, &bounds).map_err(|status| status.code())
        };
        let whole = requests(stream.len());
        let cut = requests(usize::from(*cuts));
        assert!(cut == whole, "{cut:?} with chunks of {cuts} bytes, {whole:?} with a single one");
        for (shard, request) in whole.into_iter().flatten() {
            assert!(shard.0 < bounds.shards, "shard {shard} is out of range: {}", bounds.shards);
            assert_round_trip(&request);
        }
    }
}

/// Asserts that a request survives its encoding for logs and links.
fn assert_round_trip(request: &Request) {
    match request {
        Request::Command(command) => {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            assert!(bytes.len() <= Limits::DEFAULT.command_bytes_max, "{} bytes", bytes.len());
            assert_eq!(Command::decode(bytes.into()).as_ref(), Ok(command));
        }
        Request::Query { query, .. } => {
            let mut bytes = Vec::new();
            query.encode(&mut bytes);
            assert_eq!(Query::decode(bytes.into()).as_ref(), Ok(query));
        }
        Request::Transfer { .. }
        | Request::Ordered(_)
        | Request::Members
        | Request::Witnessed(_)
        | Request::Log(_) => {}
    }
}

// ---- connections ----

/// Fuzzes an HTTP/2 connection: the result must not depend on the size of the chunks, and nothing may panic.
pub fn http2(data: &[u8]) {
    let Some((cuts, bytes)) = data.split_first().filter(|_| data.len() <= INPUT_BYTES_MAX) else { return };
    // Low limits, so that short inputs reach them.
    let limits = EdgeLimits {
        streams_max: 8,
        pending_reset_streams_max: 4,
        reset_streams_max: 8,
        error_resets_max: 8,
        connection_send_bytes_max: 300,
        stream_window_bytes: 1000,
        header_list_bytes_max: 1000,
        header_table_bytes_max: 200,
        ..EdgeLimits::DEFAULT
    };
    // In addition, a connection window that a few frames fill.
    let small_windows =
        EdgeLimits { connection_window_bytes: 1000, connection_unread_bytes_max: 2000, ..limits };
    let mut with_preface = PREFACE.to_vec();
    write_settings(&[], &mut with_preface);
    with_preface.extend_from_slice(bytes);
    for (input, limits) in [(bytes, limits), (&with_preface, limits), (&with_preface, small_windows)] {
        let cut = input.chunks(usize::from(*cuts).max(1));
        let whole = replay_unanswered([input], limits);
        assert!(
            replay_unanswered(cut.clone(), limits) == whole,
            "the result differs with chunks of {cuts} bytes"
        );
        let _ = (replay_answered([input], limits), replay_answered(cut, limits));
    }
}

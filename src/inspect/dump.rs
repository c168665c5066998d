//! Lists the contents of a data directory: one fact per line, in the order of the directory.
//!
//! | fact | is |
//! |---|---|
//! | `identity`, `noted` | the identity of the directory, and the recorded ones of other nodes |
//! | `instance` | the instance of the cluster, once the node has stored it |
//! | `member` | a member in the catalog, once the members have changed |
//! | `keyspace` | a group of a created keyspace in the catalog |
//! | `copy` | one copy of an identity or a manifest |
//! | `lane`, `mark`, `segment`, `table` | the contents of a manifest |
//! | `batch` | an intact batch of a segment, up to the segment's recorded end |
//! | `entry`, `hard-state`, `released`, `standing`, `membership`, `restart`, `end` | a record of the batch |
//! | `no-batch` | blocks without a batch, up to the next batch or the end |
//! | `footer`, `block`, `key`, `removed`, `value` | the contents of a run or of a value file |
//! | `problem` | an object that cannot be read; `verify` gives details |
//!
//! This module does not distinguish torn tails from damage. Values of the system group are not shown, because
//! they are secrets. If the identity is lost, all groups are listed like hashed shards.

mod keyspace;

use std::{fmt, io};

use bytes::Bytes;
use distribkv_base::ids::{Index, LaneId, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_cluster::place::GroupKind;
use distribkv_env::BLOCK_BYTES;
use distribkv_log::format::batch::{Batch, SegmentId};
use distribkv_log::format::record::{Record, RecordError};
use distribkv_log::format::segment::{SEGMENT_DATA_AT, segment_name};
use distribkv_log::metadata::features::Features;
use distribkv_log::metadata::identity::Identity;
use distribkv_log::metadata::instance::InstanceState;
use distribkv_log::metadata::manifest::{Manifest, SegmentMeta, TableRef, table_name};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::recovery::scan::NoBatch;
use distribkv_raft::{Membership, Standing};
use distribkv_state::engine::NEVER;
use distribkv_state::engine::table::{EntryRef, Footer, TableIndex, Tuple, TupleValue};
use distribkv_state::engine::values::handle_of;
use distribkv_state::kv::{Change, Command, Write};

use super::files::Files;
use super::groups::StoredGroups;
use super::instance::check_instance;
use super::members::{check_members, identity_of};
use super::segment::SegmentReader;
use super::table::TableReader;
use super::two_copy_file::{CopyFound, FileCopies, join};
use super::values::Values;
use super::verify::{lanes, manifest_of};

/// The most bytes of a key or value that are shown.
const SHOWN_BYTES_MAX: usize = 64;

/// Selects facts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection {
    /// Only facts about this shard.
    pub shard: Option<ShardId>,
    /// Only the batches of this segment, and no tables.
    pub segment: Option<SegmentId>,
    /// Values in addition to their lengths.
    pub values: bool,
}

/// The value of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Field {
    Number(u64),
    /// A number that is shown in hexadecimal.
    Hex(u64),
    /// One or more words.
    Text(String),
    /// Bytes as text: escaped unless they are ASCII, and truncated if they are long.
    Bytes(String),
}

/// A fact, with its kind and fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    pub kind: &'static str,
    /// The fields, in order.
    pub fields: Vec<(&'static str, Field)>,
}

impl Fact {
    fn of(kind: &'static str) -> Self {
        Self { kind, fields: Vec::new() }
    }

    fn number(mut self, name: &'static str, value: impl Into<u64>) -> Self {
        self.fields.push((name, Field::Number(value.into())));
        self
    }

    fn hex(mut self, name: &'static str, value: u64) -> Self {
        self.fields.push((name, Field::Hex(value)));
        self
    }

    fn text(mut self, name: &'static str, value: impl fmt::Display) -> Self {
        self.fields.push((name, Field::Text(value.to_string())));
        self
    }

    fn bytes(mut self, name: &'static str, value: &[u8]) -> Self {
        let shown = &value[..value.len().min(SHOWN_BYTES_MAX)];
        let more = if shown.len() < value.len() { "…" } else { "" };
        self.fields.push((name, Field::Bytes(format!("{}{more}", shown.escape_ascii()))));
        self
    }

    /// Formats the fact as a JSON object on one line.
    #[must_use]
    pub fn json(&self) -> String {
        let mut line = format!("{{\"fact\":{}", quoted(self.kind));
        for (name, field) in &self.fields {
            let value = match field {
                Field::Number(number) => number.to_string(),
                Field::Hex(number) => quoted(&format!("{number:016x}")),
                Field::Text(text) | Field::Bytes(text) => quoted(text),
            };
            line.push_str(&format!(",{}:{value}", quoted(name)));
        }
        line.push('}');
        line
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind)?;
        self.fields.iter().try_for_each(|(name, field)| match field {
            Field::Number(number) => write!(f, " {name}={number}"),
            Field::Hex(number) => write!(f, " {name}={number:016x}"),
            Field::Text(text) if text.contains(' ') => write!(f, " {name}={text:?}"),
            Field::Text(text) => write!(f, " {name}={text}"),
            Field::Bytes(text) => write!(f, " {name}=\"{text}\""),
        })
    }
}

/// Formats a JSON string.
fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => quoted.extend(['\\', letter]),
            letter if letter.is_control() => quoted.push_str(&format!("\\u{:04x}", u32::from(letter))),
            letter => quoted.push(letter),
        }
    }
    quoted.push('"');
    quoted
}

/// Passes the selected facts of a data directory to `sink`.
///
/// # Errors
/// The directory itself cannot be read, or `sink` fails.
pub fn dump(
    files: &impl Files,
    selection: Selection,
    sink: &mut dyn FnMut(Fact) -> io::Result<()>,
) -> io::Result<()> {
    let names = files.list("")?;
    let mut dump = Dump { files, selection, groups: StoredGroups::read(files), sink };
    let copies = FileCopies::read(files, "", TwoCopyKind::Identity);
    dump.copies(&copies)?;
    let identity = identity_of(&copies);
    match &identity {
        Ok(Some(identity)) => dump.identity(identity, copies.newest().unwrap_or_default())?,
        Ok(None) => {}
        Err(what) => dump.problem(&copies.names[0], what)?,
    }
    let known = identity.ok().flatten();
    for (lane, _) in lanes(&names, known.as_ref()).into_iter().filter(|(_, is_there)| *is_there) {
        dump.lane(lane)?;
    }
    Ok(())
}

/// How the entries and keys of a group are listed.
#[derive(Clone, Copy)]
struct Style {
    is_etcd: bool,
    values: bool,
}

struct Dump<'a, F: Files> {
    files: &'a F,
    selection: Selection,
    /// `None`: the identity cannot be read.
    groups: Option<StoredGroups>,
    sink: &'a mut dyn FnMut(Fact) -> io::Result<()>,
}

impl<F: Files> Dump<'_, F> {
    /// Passes a fact to the sink. A fact about a keyspace or the system group ends with its name.
    fn emit(&mut self, fact: Fact) -> io::Result<()> {
        let group = fact.fields.iter().find_map(|field| match field {
            ("shard", Field::Number(id)) => self.groups.as_ref()?.name(ShardId(u32::try_from(*id).ok()?)),
            _ => None,
        });
        (self.sink)(match group {
            None => fact,
            Some(group) => fact.text("group", group),
        })
    }

    fn problem(&mut self, file: &str, what: impl fmt::Display) -> io::Result<()> {
        self.emit(Fact::of("problem").text("file", file).text("what", what))
    }

    fn wants(&self, shard: ShardId) -> bool {
        self.selection.shard.is_none_or(|wanted| wanted == shard)
    }

    fn style(&self, shard: ShardId) -> Style {
        let group = self.groups.as_ref().map_or(Some(GroupKind::Hashed), |groups| groups.kind(shard));
        Style {
            is_etcd: group == Some(GroupKind::Etcd),
            values: self.selection.values && matches!(group, Some(GroupKind::Hashed | GroupKind::Etcd)),
        }
    }

    fn copies(&mut self, copies: &FileCopies) -> io::Result<()> {
        for (name, copy) in copies.names.iter().zip(&copies.copies) {
            let fact = Fact::of("copy").text("file", name);
            self.emit(match copy {
                CopyFound::Whole { generation, .. } => {
                    fact.text("state", "whole").number("generation", *generation)
                }
                CopyFound::Missing => fact.text("state", "missing"),
                CopyFound::Damaged => fact.text("state", "damaged"),
                CopyFound::Format(format) => fact.text("state", "unknown").number("format", *format),
                CopyFound::Unreadable(error) => fact.text("state", "unreadable").text("error", error),
            })?;
        }
        Ok(())
    }

    fn identity(&mut self, identity: &Identity, payload: &[u8]) -> io::Result<()> {
        let fact = Fact::of("identity")
            .number("node", identity.node.0)
            .number("nodes", identity.nodes)
            .number("shards", identity.shards)
            .number("lanes", identity.lanes)
            .text("entitled", identity.entitled)
            .hex("directory", identity.directory.0)
            .hex("cluster", identity.cluster.0)
            .hex("settings", identity.cluster_hash)
            .number("starts", identity.start_id)
            .number("recovered_at", identity.recovered_at.0)
            .hex("origin", identity.origin.0)
            // Only the payload shows whether the directory has had a mirror.
            .number("format", payload.first().map_or(0, |format| u32::from(*format)));
        let features = Features::of(payload);
        let names = features.names().collect::<Vec<_>>().join(",");
        self.emit(if features.level > Level::UNFINALIZED { fact.text("features", names) } else { fact })?;
        for (node, noted) in &identity.peers {
            let fact = Fact::of("noted").number("node", node.0).hex("directory", noted.directory.0);
            self.emit(fact.number("recovered_at", noted.recovered_at.0))?;
        }
        if let Some(InstanceState::Known(known)) = check_instance(self.files, Some(identity), &mut Vec::new())
        {
            self.emit(Fact::of("instance").hex("id", known.id).text("public", known.is_public))?;
        }
        let Some(catalog) = check_members(self.files, identity, &mut Vec::new()) else { return Ok(()) };
        for member in &catalog.members {
            let fact =
                Fact::of("member").number("node", member.id.0).text("state", catalog.state_name(member));
            let (name, urls) = (member.name.as_bytes(), member.peer_urls.join(","));
            self.emit(fact.bytes("name", name).bytes("peer_urls", urls.as_bytes()))?;
        }
        for (keyspace, group) in catalog.keyspaces().groups() {
            if self.wants(group.id()) {
                let is_staged = keyspace.staged.as_ref() == Some(group);
                let fact = Fact::of("keyspace").number("shard", group.id().0).hex("id", keyspace.id);
                let fact = fact.text("state", keyspace.state_name()).text("staged", is_staged);
                self.emit(fact.number("start", group.start))?;
            }
        }
        Ok(())
    }

    fn lane(&mut self, lane: LaneId) -> io::Result<()> {
        let dir = format!("{}{lane}", distribkv_log::LANE_DIR_PREFIX);
        let copies = FileCopies::read(self.files, &dir, TwoCopyKind::Manifest);
        self.copies(&copies)?;
        let (manifest, marks) = match manifest_of(&copies) {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(()),
            Err(what) => return self.problem(&copies.names[0], what),
        };
        let fact = Fact::of("lane")
            .number("lane", manifest.lane.0)
            .number("starts_behind", manifest.start.sequence.0)
            .hex("chain", manifest.start.chain.0.into())
            .number("next_segment", manifest.next_segment.0);
        self.emit(fact)?;
        for (shard, mark) in marks.iter() {
            if self.wants(shard) {
                let fact = Fact::of("mark").number("shard", shard.0).number("revision", mark.revision);
                self.emit(fact.number("last_batch", mark.last_batch.0))?;
            }
        }
        for meta in &manifest.segments {
            self.segment(&dir, &manifest, meta)?;
        }
        for (shard, newest) in &manifest.tables {
            if !self.wants(*shard) || self.selection.segment.is_some() {
                continue;
            }
            let named = manifest.snapshot(*shard);
            let values = Values::open(
                self.files,
                &dir,
                *shard,
                if self.style(*shard).values { &named.values } else { &[] },
            );
            for table in named.runs.iter().rev().chain(&named.values) {
                self.table(
                    &dir,
                    *shard,
                    table,
                    table == newest && manifest.doubted.contains(shard),
                    &values,
                )?;
            }
        }
        Ok(())
    }

    fn segment(&mut self, dir: &str, manifest: &Manifest, meta: &SegmentMeta) -> io::Result<()> {
        let file = join(dir, &segment_name(meta.id));
        let fact = Fact::of("segment").text("file", &file).hex("salt", meta.salt).number("bytes", meta.bytes);
        let fact = match meta.end {
            None => fact.text("end", "open"),
            Some(end) => fact.number("end", end.sequence.0).hex("chain", end.chain.0.into()),
        };
        self.emit(fact)?;
        if self.selection.segment.is_some_and(|wanted| wanted != meta.id) {
            return Ok(());
        }
        let bytes = match self.files.len(&file) {
            Ok(found) => found.min(meta.bytes),
            Err(error) => return self.problem(&file, error),
        };
        let mut reader = SegmentReader::new(self.files, &file, manifest.place(meta), bytes);
        let (mut offset, mut nothing_from, mut last) = (SEGMENT_DATA_AT, SEGMENT_DATA_AT, 0);
        while offset < bytes && meta.end.is_none_or(|end| last < end.sequence.0) {
            match reader.batch_at(offset) {
                Ok((batch, _)) => {
                    self.no_batch(&file, nothing_from, offset)?;
                    self.batch(&file, offset, &batch)?;
                    last = batch.header.sequence.0;
                    offset += batch.bytes() as u64;
                    nothing_from = offset;
                }
                Err(NoBatch::Invalid(_)) => offset += BLOCK_BYTES as u64,
                Err(NoBatch::Unreadable(bad)) => return self.problem(&file, bad.error),
            }
        }
        self.no_batch(&file, nothing_from, offset)
    }

    fn no_batch(&mut self, file: &str, from: u64, to: u64) -> io::Result<()> {
        if from == to {
            return Ok(());
        }
        self.emit(Fact::of("no-batch").text("file", file).number("from", from).number("to", to))
    }

    /// Adds a line for each write of an entry that has several.
    fn writes_of(&mut self, record: &Record<'_>) -> io::Result<()> {
        let style = self.style(record.shard());
        if let Record::Entry { shard, index, term, data } = *record
            && !style.is_etcd
            && let Ok(Command::Batch { writes, .. }) = Command::decode(Bytes::copy_from_slice(data))
        {
            for write in writes.0.iter().cloned() {
                self.emit(change_fact(position_fact("write", shard, index, term), write, style.values))?;
            }
        }
        Ok(())
    }

    fn batch(&mut self, file: &str, offset: u64, batch: &Batch<'_>) -> io::Result<()> {
        let fact = Fact::of("batch")
            .text("file", file)
            .number("at", offset)
            .number("bytes", batch.bytes() as u64)
            .number("sequence", batch.header.sequence.0)
            .number("durable_through", batch.header.durable_through.0)
            .hex("before", batch.header.before.0.into())
            .hex("chain", batch.chain.0.into())
            .number("records", batch.count);
        self.emit(fact)?;
        let mut failed = None;
        let read = batch.each_record(|record| {
            if failed.is_none() && self.wants(record.shard()) {
                failed = self
                    .emit(record_fact(&record, self.style(record.shard())))
                    .and_then(|()| self.writes_of(&record))
                    .err();
            }
            Ok::<(), RecordError>(())
        });
        match (failed, read) {
            (Some(error), _) => Err(error),
            (None, Err(error)) => self.problem(file, error),
            (None, Ok(())) => Ok(()),
        }
    }

    fn table(
        &mut self,
        dir: &str,
        shard: ShardId,
        named: &TableRef,
        is_doubted: bool,
        values: &Values<'_, F>,
    ) -> io::Result<()> {
        let file = join(dir, &table_name(shard, named.generation));
        let fact = Fact::of("table")
            .text("file", &file)
            .number("shard", shard.0)
            .number("index", named.index.0)
            .number("term", named.term.0)
            .number("bytes", named.bytes)
            .hex("footer_checksum", named.footer_checksum);
        let fact = if is_doubted { fact.text("trust", "doubted") } else { fact };
        self.emit(fact)?;
        let reader = TableReader::new(self.files, &file, named.bytes);
        let index = match reader.footer() {
            Ok(footer) => {
                self.footer(&footer)?;
                reader.index(footer)
            }
            Err(what) => Err(what),
        };
        match index {
            Ok(index) => self.blocks(&file, &reader, &index, values),
            Err(what) => self.problem(&file, what),
        }
    }

    fn footer(&mut self, footer: &Footer) -> io::Result<()> {
        let meta = &footer.meta;
        let fact = Fact::of("footer")
            .number("shard", footer.header.shard.0)
            .hex("salt", footer.header.salt)
            .number("index", meta.applied.0)
            .number("term", meta.applied_term.0)
            .number("revision", meta.revision.0)
            .number("keys", meta.sums.keys)
            .number("bytes", meta.sums.bytes)
            .hex("digest_of_keys", meta.sums.digest)
            .hex("digest", meta.digest)
            .number("blocks", footer.blocks)
            .number("sessions_bytes", footer.sessions.length)
            .number("filter_bytes", footer.filter.length)
            .number("index_bytes", footer.index.length)
            .bytes("membership", &meta.membership);
        self.emit(fact)
    }

    fn blocks(
        &mut self,
        file: &str,
        reader: &TableReader<'_, F>,
        index: &TableIndex,
        values: &Values<'_, F>,
    ) -> io::Result<()> {
        for at in 0..index.blocks() {
            let handle = index.handle(at);
            let fact = Fact::of("block").number("at", handle.offset).number("bytes", handle.length);
            match reader.block(index, at) {
                Ok(block) => {
                    self.emit(fact.number("keys", block.len() as u64))?;
                    for tuple in block.tuples() {
                        self.tuple(file, index.footer(), &tuple, values)?;
                    }
                }
                Err(what) => {
                    self.emit(fact)?;
                    self.problem(file, what)?;
                }
            }
        }
        Ok(())
    }

    fn tuple(
        &mut self,
        file: &str,
        footer: &Footer,
        tuple: &Tuple<'_>,
        values: &Values<'_, F>,
    ) -> io::Result<()> {
        let style = self.style(footer.header.shard);
        let fact_of = |entry: &EntryRef<'_>, values| match tuple.deadline {
            _ if style.is_etcd => keyspace::key_fact(entry, values),
            NEVER => key_fact(entry, values),
            deadline => key_fact(entry, values).number("deadline_ms", deadline),
        };
        let reference = match tuple.value {
            TupleValue::Inline(stored) if footer.is_packed() => {
                return self.emit(stored_value_fact(&tuple.with_value(stored)));
            }
            TupleValue::Inline(value) => return self.emit(fact_of(&tuple.with_value(value), style.values)),
            TupleValue::Separate(reference) => reference,
        };
        let loaded = style.values.then(|| values.get(&reference)).transpose();
        let fact = if let Ok(Some(value)) = &loaded {
            fact_of(&tuple.with_value(value), true)
        } else {
            // The fact shows only the length and the lease.
            let mut blank = reference.prefix.to_vec();
            blank.resize(reference.length as usize, 0);
            fact_of(&tuple.with_value(&blank), false)
        };
        self.emit(fact.number("value_id", reference.id))?;
        loaded.map_or_else(|what| self.problem(file, what), |_| Ok(()))
    }
}

fn stored_value_fact(record: &EntryRef<'_>) -> Fact {
    let id = handle_of(record).and_then(|handle| handle.value_id());
    let fact = id.map_or_else(
        || Fact::of("value").bytes("key", record.key),
        |id| Fact::of("value").number("value_id", id),
    );
    fact.number("value_bytes", record.version).number("stored_bytes", record.value.len() as u64)
}

fn key_fact(entry: &EntryRef<'_>, values: bool) -> Fact {
    if Tuple::from(*entry).is_tombstone() {
        return Fact::of("removed").bytes("key", entry.key);
    }
    let fact = Fact::of("key")
        .bytes("key", entry.key)
        .number("value_bytes", entry.value.len() as u64)
        .number("create_revision", entry.create_revision.0)
        .number("mod_revision", entry.mod_revision.0)
        .number("version", entry.version);
    if values { fact.bytes("value", entry.value) } else { fact }
}

fn record_fact(record: &Record<'_>, style: Style) -> Fact {
    match *record {
        Record::Entry { shard, index, term, data } => {
            let fact = position_fact("entry", shard, index, term).number("bytes", data.len() as u64);
            match data {
                [] => fact.text("command", "none"),
                _ if style.is_etcd => keyspace::command_fact(fact, data, style.values),
                _ => command_fact(fact, data, style.values),
            }
        }
        Record::HardState { shard, state } => {
            let fact = Fact::of("hard-state").number("shard", shard.0).number("term", state.term.0);
            fact.number("vote", state.vote.map_or(0, |vote| vote.0)).number("commit", state.commit.0)
        }
        Record::Released { shard, index, term } => position_fact("released", shard, index, term),
        Record::Standing { shard, standing } => {
            standing_fact(Fact::of("standing").number("shard", shard.0), standing)
        }
        Record::Membership { shard, data } => membership_fact(shard, data),
        Record::Restart { shard, index, term } => position_fact("restart", shard, index, term),
        Record::Last { shard, index, term } => position_fact("last", shard, index, term),
        Record::End { shard, index, term } => position_fact("end", shard, index, term),
    }
}

fn position_fact(kind: &'static str, shard: ShardId, index: Index, term: Term) -> Fact {
    Fact::of(kind).number("shard", shard.0).number("index", index.0).number("term", term.0)
}

fn membership_fact(shard: ShardId, data: &[u8]) -> Fact {
    let Membership { replica, configuration } = Membership::decode(data.to_vec().into()).unwrap_or_default();
    let nodes = |is_voter| {
        let members = configuration.members.iter().filter(|member| member.is_voter == is_voter);
        members.map(|member| member.node.to_string()).collect::<Vec<_>>().join(",")
    };
    let fact = Fact::of("membership").number("shard", shard.0).hex("replica", replica.0);
    let fact = fact.number("term", configuration.stamp.term.0).number("version", configuration.stamp.version);
    fact.text("voters", nodes(true)).text("learners", nodes(false))
}

fn standing_fact(fact: Fact, standing: Standing) -> Fact {
    match standing {
        Standing::Whole => fact.text("standing", "whole"),
        Standing::Damaged { last_index, last_term } => {
            let fact = fact.text("standing", "damaged");
            fact.number("last_index", last_index.0).number("last_term", last_term.0)
        }
        Standing::Forgetful { episode, told } => {
            let fact = fact.text("standing", "forgetful").hex("episode", episode);
            fact.number("told", told.map_or(0, |term| term.0))
        }
    }
}

/// Adds the command of an entry.
fn command_fact(fact: Fact, data: &[u8], values: bool) -> Fact {
    let (fact, write) = match Command::decode(Bytes::copy_from_slice(data)) {
        Err(error) => return fact.text("command", "unknown").text("error", error),
        Ok(Command::Write { id: None, write }) => (fact, write),
        Ok(Command::Write { id: Some(id), write }) => {
            (fact.hex("session", id.session.0).number("sequence", id.sequence.0), write)
        }
        Ok(Command::Batch { id, writes }) => {
            let fact = fact.text("command", "batch").number("writes", writes.0.len() as u64);
            let Some(id) = id else { return fact };
            return fact.hex("session", id.session.0).number("sequence", id.sequence.0);
        }
        Ok(Command::Advance { ms }) => return fact.text("command", "advance").number("ms", ms),
        Ok(Command::Free { keys }) => return fact.text("command", "free").number("keys", keys.len() as u64),
        Ok(Command::EnterEpoch(it)) => return fact.text("command", "enter-epoch").hex("epoch", it.id),
        Ok(Command::OpenSession { ttl_ms }) => {
            return fact.text("command", "open-session").number("ttl_ms", ttl_ms);
        }
        Ok(Command::KeepAlive { session, acknowledged }) => {
            let fact = fact.text("command", "keep-alive").hex("session", session.0);
            return fact.number("acknowledged", acknowledged.0);
        }
        Ok(Command::CloseSession { session }) => {
            return fact.text("command", "close-session").hex("session", session.0);
        }
        Ok(Command::Expire { session, last_active_index }) => {
            let fact = fact.text("command", "expire").hex("session", session.0);
            return fact.number("last_active_index", last_active_index.0);
        }
    };
    write_fact(fact, write, values)
}

fn change_fact(fact: Fact, change: Change, values: bool) -> Fact {
    match change {
        Change::Write(write) => write_fact(fact, write, values),
        Change::Expiring { write, ttl_ms } => {
            write_fact(fact, write, values).number("ttl_ms", ttl_ms.into_iter().max().unwrap_or(0))
        }
        Change::Increment { key, amount, ttl_ms } => {
            let fact = fact.text("command", "increment").bytes("key", &key).number("ttl_ms", ttl_ms);
            value_fact(fact, amount.to_string().as_bytes(), values)
        }
        Change::SetTtl { key, ttl_ms, .. } => {
            fact.text("command", "set-ttl").bytes("key", &key).number("ttl_ms", ttl_ms)
        }
    }
}

fn write_fact(fact: Fact, write: Write, values: bool) -> Fact {
    match write {
        Write::Put { key, value, .. } => {
            value_fact(fact.text("command", "put").bytes("key", &key), &value, values)
        }
        Write::Append { key, value, .. } => {
            value_fact(fact.text("command", "append").bytes("key", &key), &value, values)
        }
        Write::Delete { key, .. } => fact.text("command", "delete").bytes("key", &key),
        Write::Txn(txn) => fact
            .text("command", "txn")
            .number("conditions", txn.conditions.len() as u64)
            .number("then", txn.then.len() as u64)
            .number("otherwise", txn.otherwise.len() as u64),
    }
}

fn value_fact(fact: Fact, value: &[u8], values: bool) -> Fact {
    let fact = fact.number("value_bytes", value.len() as u64);
    if values { fact.bytes("value", value) } else { fact }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fact_is_formatted_as_text_or_json() {
        let fact = Fact::of("key")
            .bytes("key", b"a\"\n\xff")
            .number("bytes", u64::MAX)
            .hex("salt", 10)
            .text("what", "one \"word\"\n");
        let text =
            r#"key key="a\"\n\xff" bytes=18446744073709551615 salt=000000000000000a what="one \"word\"\n""#;
        assert_eq!(fact.to_string(), text);
        let json: serde_json::Value = serde_json::from_str(&fact.json()).expect("it is JSON");
        assert_eq!(json["fact"], "key");
        assert_eq!(json["key"], r#"a\"\n\xff"#);
        assert_eq!((json["bytes"].as_u64(), &json["salt"]), (Some(u64::MAX), &"000000000000000a".into()));
        assert_eq!(json["what"], "one \"word\"\n");
        assert!(!fact.json().contains('\n'));
    }
}

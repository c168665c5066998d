//! `kvctl import`: writes the keys of JSON lines.
//!
//! A thread parses the input. A round takes all records that it has parsed so far, and writes them in
//! concurrent transactions. Meanwhile the thread parses the next round.
//!
//! Invariants:
//! - The later line of a key wins: a round writes each key once, and starts when the previous one has ended.
//! - At a bad line, all earlier lines are written, and no later one.
//! - Memory holds two rounds of at most [`ROUND_BYTES_MAX`] or one record, and the line that is being parsed.

mod fault;
mod lines;
mod target;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Read};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::size::Size;
use distribkv_client::Error;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::input::BulkArgs;
use crate::shared::print::{note, start_progress};
use crate::shared::signals::Signals;
use crate::shared::uploads::Uploads;
use fault::{Stop, Written};
use lines::{Lines, Record};
use target::Target;

const ROUND_BYTES_MAX: u32 = 16 << 20;
/// The memory of a record besides its key and value.
const RECORD_OVERHEAD_BYTES: usize = 256;
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The default limit of operations in a transaction.
const TXN_KEYS_MAX: usize = 128;
/// Well below the default size limit of a request.
const TXN_BYTES_MAX: usize = 256 << 10;

/// Writes the keys of the JSON lines that `kvctl export` or `kvctl scan --output json` has printed
///
/// Each line is an object with `key` or `key_base64`, and `value` or `value_base64`. Existing keys are
/// overwritten, and the later line of a key wins. Revisions, versions and leases are not imported. A
/// native key with `ttl_ms` expires that long after its import. Progress goes to standard error.
///
/// The import is not atomic, and can be repeated. An error names the lines that were written. The exit
/// status is 2 for a bad or refused line. After another failure it is 3 if nothing was written, and
/// otherwise 4. To copy a running etcd, use `kvctl import-etcd`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    bulk: BulkArgs,
}

pub async fn run(context: &Context, Args { bulk }: Args) -> Result<(), Failure> {
    let prefix = bulk.prefix()?;
    let file = bulk.path();
    let input: Box<dyn Read + Send> = match file {
        Some(file) => Box::new(File::open(file).map_err(|error| Failure::Read(file.to_owned(), error))?),
        None => Box::new(io::stdin()),
    };
    let target = Target::open(&context.clerk, context.etcd.as_ref()).await?;
    if file.is_none() && io::stdin().is_terminal() {
        note("reading JSON lines from the terminal; Ctrl-D ends the input");
    }
    let mut import = Import {
        uploads: Uploads::new(target.calls_max()),
        target,
        written: Written::default(),
        bytes: 0,
        has_warned_of_leases: false,
    };
    let ended = Signals::catch().unless_received(import.run(input, prefix)).await;
    let Import { written, bytes, .. } = import;
    let name = file.unwrap_or(Path::new("standard input"));
    let skipped = ended.unwrap_or(Err(Stop::Interrupted)).map_err(|stop| stop.failure(name, written))?;
    // A key counts once for each of its lines.
    let json = json!({"keys": written.keys, "bytes": bytes, "skipped": skipped});
    context.report(&format!("ok keys={} bytes={bytes} skipped={skipped}", written.keys), &json)
}

/// The thread that parses the input.
struct Reader {
    target: Target,
    prefix: Bytes,
    /// Bounded by `room`.
    records: mpsc::UnboundedSender<Record>,
    /// The bytes that the next round can still take.
    room: Arc<Semaphore>,
}

impl Reader {
    /// Returns the number of skipped lines.
    fn run(self, input: impl Read) -> Result<u64, Stop> {
        let mut lines = Lines::new(BufReader::with_capacity(READ_BUFFER_BYTES, input));
        let mut skipped = 0;
        while let Some(record) = lines.next_record().map_err(|fault| Stop::Line(lines.number(), fault))? {
            if !record.key.starts_with(&self.prefix) {
                skipped += 1;
                continue;
            }
            self.target.check(&record).map_err(|fault| Stop::Line(record.line, fault))?;
            let room = futures_lite::future::block_on(self.room.acquire_many(cost_of(&record)));
            room.expect("the semaphore is never closed").forget();
            self.records.send(record).map_err(|_| Stop::Interrupted)?;
        }
        Ok(skipped)
    }
}

fn cost_of(record: &Record) -> u32 {
    u32::try_from(record.bytes() + RECORD_OVERHEAD_BYTES).unwrap_or(u32::MAX).min(ROUND_BYTES_MAX)
}

/// The result of a transaction, with its puts.
type Ended = (Result<(), (usize, Error)>, Vec<Put>);

struct Import {
    uploads: Uploads<Ended>,
    target: Target,
    /// Correct at every await, because a signal may end the import there.
    written: Written,
    bytes: usize,
    has_warned_of_leases: bool,
}

impl Import {
    /// Returns the number of skipped lines.
    async fn run(&mut self, input: Box<dyn Read + Send>, prefix: Bytes) -> Result<u64, Stop> {
        let room = Arc::new(Semaphore::new(ROUND_BYTES_MAX as usize));
        let (records, mut parsed) = mpsc::unbounded_channel();
        let reader = Reader { target: self.target.clone(), prefix, records, room: Arc::clone(&room) };
        let reader = tokio::task::spawn_blocking(move || reader.run(input));
        let progress = start_progress();
        loop {
            let mut round = Vec::new();
            if parsed.recv_many(&mut round, usize::MAX).await == 0 {
                break;
            }
            room.add_permits(round.iter().map(|record| cost_of(record) as usize).sum());
            self.warn_of_leases(&round);
            self.write_round(round).await?;
            progress.show(|| format!("imported {} keys, {}", self.written.keys, Size(self.bytes as u64)));
        }
        let ended = reader.await.expect("the reader does not panic");
        if let Err(Stop::Line(line, _)) = &ended {
            self.written.through = line - 1;
        }
        ended
    }

    fn warn_of_leases(&mut self, round: &[Record]) {
        if !self.has_warned_of_leases
            && let Some(Record { line, .. }) = round.iter().find(|record| record.has_lease)
        {
            self.has_warned_of_leases = true;
            note(format_args!(
                "warning: the key of line {line} has a lease. Leases are not imported, so no key will expire"
            ));
        }
    }

    async fn write_round(&mut self, round: Vec<Record>) -> Result<(), Stop> {
        let lines = Vec::from_iter(round.iter().map(|record| record.line));
        let bytes: usize = round.iter().map(Record::bytes).sum();
        let last_line = *lines.last().expect("a round has a record");
        let earlier_sent_through = std::mem::replace(&mut self.written.sent_through, last_line);
        let outcome =
            write_all(&self.target, &mut self.uploads, transactions(&self.target, last_of_each_key(round)))
                .await;
        self.written.through = outcome.first_missing.map_or(last_line, |line| line - 1);
        self.written.keys += lines.partition_point(|line| *line <= self.written.through);
        self.written.sent_through = outcome.sent_through.max(earlier_sent_through);
        self.bytes += bytes;
        outcome.failure.map_or(Ok(()), |(line, error)| Err(Stop::Write(line, error)))
    }
}

/// The last record of a key in a round. It replaces the earlier ones, from `first_line` on.
struct Put {
    first_line: u64,
    record: Record,
}

/// The result is ordered by `first_line`.
fn last_of_each_key(round: Vec<Record>) -> Vec<Put> {
    let mut positions = HashMap::<Bytes, usize>::with_capacity(round.len());
    let mut puts = Vec::<Put>::with_capacity(round.len());
    for record in round {
        match positions.entry(record.key.clone()) {
            Entry::Occupied(position) => puts[*position.get()].record = record,
            Entry::Vacant(position) => {
                position.insert(puts.len());
                puts.push(Put { first_line: record.line, record });
            }
        }
    }
    puts
}

/// Groups the puts by shard. The groups are ordered by their first put, so the shards take turns.
fn transactions(target: &Target, puts: Vec<Put>) -> Vec<Vec<Put>> {
    let mut groups = Vec::<Vec<Put>>::new();
    // The position and the bytes of each shard's last group.
    let mut open = BTreeMap::<usize, (usize, usize)>::new();
    for put in puts {
        let (shard, size) = (target.shard_of(&put.record.key), put.record.bytes());
        match open.get_mut(&shard) {
            Some((at, bytes)) if groups[*at].len() < TXN_KEYS_MAX && *bytes + size <= TXN_BYTES_MAX => {
                *bytes += size;
                groups[*at].push(put);
            }
            _ => {
                open.insert(shard, (groups.len(), size));
                groups.push(vec![put]);
            }
        }
    }
    groups
}

/// The result of the transactions of a round.
#[derive(Default)]
struct Outcome {
    /// The first line that is not known to be written.
    first_missing: Option<u64>,
    /// The last line that is written, or may be.
    sent_through: u64,
    /// The failure with the lowest line.
    failure: Option<(u64, Error)>,
}

impl Outcome {
    fn sent(&mut self, puts: &[Put]) {
        self.sent_through = puts.iter().map(|put| put.record.line).fold(self.sent_through, u64::max);
    }

    fn missing(&mut self, first: &Put) {
        self.first_missing = Some(self.first_missing.unwrap_or(u64::MAX).min(first.first_line));
    }

    fn add(&mut self, puts: &[Put], result: Result<(), (usize, Error)>) {
        let Err((written, error)) = result else { return self.sent(puts) };
        self.sent(if error.is_not_executed() { &puts[..written] } else { puts });
        self.missing(&puts[written]);
        let line = puts[written].record.line;
        if self.failure.as_ref().is_none_or(|(lowest, _)| line < *lowest) {
            self.failure = Some((line, error));
        }
    }
}

/// After a failure it starts no further transaction, but waits for those in flight.
async fn write_all(target: &Target, uploads: &mut Uploads<Ended>, transactions: Vec<Vec<Put>>) -> Outcome {
    let mut outcome = Outcome::default();
    for puts in transactions {
        let bytes = puts.iter().map(|put| put.record.bytes()).sum();
        while let Some((result, puts)) = uploads.make_room(bytes).await {
            outcome.add(&puts, result);
        }
        if outcome.failure.is_some() {
            outcome.missing(&puts[0]);
            break;
        }
        let target = target.clone();
        uploads.start(bytes, async move { (write_in_parts(&target, &puts).await, puts) });
    }
    while let Some((result, puts)) = uploads.next().await {
        outcome.add(&puts, result);
    }
    outcome
}

/// Halves a refused transaction. That finds the refused line, and adapts to lower limits of the nodes and to
/// other shards. An error comes with the number of written puts.
async fn write_in_parts(target: &Target, puts: &[Put]) -> Result<(), (usize, Error)> {
    let (mut written, mut keys_max) = (0, puts.len());
    while written < puts.len() {
        let part = &puts[written..puts.len().min(written + keys_max)];
        let records = Vec::from_iter(part.iter().map(|put| &put.record));
        match target.write(&records).await {
            Ok(()) => written += part.len(),
            Err(Error::ChangeRequest { .. }) if part.len() > 1 => keys_max = part.len() / 2,
            Err(error) => return Err((written, error)),
        }
    }
    Ok(())
}

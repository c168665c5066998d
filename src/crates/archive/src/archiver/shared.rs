//! The state that all tasks of the archiver share, and that of one keyspace.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::keyspace::{Keyspace, MirrorCalls};
use distribkv_client::wire::etcdserverpb::RangeRequest;
use distribkv_client::{Clerk, Error, Options, Security};
use tokio::sync::{Mutex, Semaphore, SetOnce};
use tokio::time::sleep;

use super::clock::{Clock, Reading, TOLERANCE, Witness};
use super::end::End;
use super::settings::SettingsReader;
use crate::error::ArchiveError;
use crate::fault::Fault;
use crate::marker::Position;
use crate::name::TimelineId;
use crate::native_age::{Pace, Schedule};
use crate::record::Record;
use crate::stage::unless_mirrored;
use crate::store::Store;
use crate::thinning::Thinning;
use crate::time::Time;

/// The time between two listings of a keyspace's objects, unless the retention is short.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
const LISTINGS_MAX: usize = 4;
const TAILS_MAX: usize = 64;
const UPLOADS_MAX: usize = 32;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// A task that keeps failing logs that this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The settings of a run. `kvctl archive run --help` explains them.
#[derive(Clone)]
pub struct Config {
    pub endpoints: Vec<String>,
    pub options: Options,
    pub security: Security,
    pub all_keyspaces: bool,
    pub interval: Duration,
    /// `None`: the stored one.
    pub retention: Option<Duration>,
    pub snapshot_interval: Duration,
    pub snapshot_now: bool,
    pub native_interval: Duration,
    pub native_pace: Pace,
    pub requires_last_backup: bool,
    /// `None`: the stored one.
    pub native_thinning: Option<Thinning>,
    /// The longest time for which a node may send no data of a snapshot.
    pub data_timeout: Duration,
    pub log: fn(&dyn Display),
    /// Logs a line that needs an operator's attention.
    pub warn: fn(&dyn Display),
}

pub struct Archiver {
    pub store: Store,
    pub config: Config,
    /// Distinguishes the markers of several runs.
    pub id: u64,
    pub sources: RefCell<BTreeMap<String, Rc<Followed>>>,
    pub settings: SettingsReader,
    /// Whether the last node that was asked exports its settings.
    pub has_settings: Cell<bool>,
    pub for_backups: Clerk,
    /// The newest backup has all native writes up to this time. `None`: there is none.
    pub native_restorable: Cell<Option<Time>>,
    pub native_schedule: Cell<Option<Schedule>>,
    /// The same for a base with its entries.
    pub log_restorable: Cell<Option<Time>>,
    /// The shards' part of the next marker. Empty unless their entries continue a base.
    pub log_positions: RefCell<Vec<Position>>,
    /// Since when the keyspaces cannot be listed, so that a new one may be missing.
    pub unlisted_since: Cell<Option<Time>>,
    /// The path of this run's marker, and its time.
    pub marker: Mutex<Option<String>>,
    pub confirmed: Cell<Time>,
    /// How often the whole archive was removed during this run.
    pub removals: Cell<u64>,
    /// The stored retention, once it is read.
    pub retention: Cell<Option<Duration>>,
    /// The stored thinning, once it is read.
    pub thinning: RefCell<Option<Thinning>>,
    /// The bytes of all batches, also of those that are being uploaded.
    pub buffered: Rc<Cell<usize>>,
    /// One snapshot that a keyspace needs runs at a time, beside one that only shortens restores.
    pub urgent_snapshot: Semaphore,
    pub routine_snapshot: Semaphore,
    pub uploads: Semaphore,
    /// Limit the listings in memory. A watch waits for its tail, so tails never wait for a long listing.
    pub listings: Semaphore,
    pub tails: Semaphore,
    /// Whether this run has stored a point. Before that, a refusal shows wrong settings, and ends it.
    pub has_worked: Cell<bool>,
    pub counters: Counters,
    pub started: Instant,
    clock: RefCell<Clock>,
    is_clock_reported: Cell<bool>,
}

#[derive(Default)]
pub struct Counters {
    pub gaps: Cell<u64>,
    pub failures: Cell<u64>,
    pub snapshots: Cell<u64>,
    pub native_backups: Cell<u64>,
    pub uploaded_bytes: Cell<u64>,
}

/// A keyspace that is archived.
pub struct Followed {
    pub name: String,
    pub keyspace: Keyspace,
    /// It has connections of its own, so that a snapshot neither delays the watch nor fails with it.
    pub for_snapshots: Keyspace,
    pub mirror_calls: MirrorCalls,
    /// Whether it was reported as a mirror or a fenced source, and has not served since.
    pub is_paused: Cell<bool>,
    /// The archive can restore all writes up to this time. Without a point, it is when the writer started.
    pub restorable: Cell<Time>,
    /// Whether this run has found or stored a point.
    pub has_point: Cell<bool>,
    /// Its part of the next marker.
    pub position: Cell<Option<Position>>,
    pub stop: SetOnce<()>,
    /// The stopped writer has left all acknowledged writes restorable, after this number of removals.
    pub completed_after: Cell<Option<u64>>,
    log: fn(&dyn Display),
    warn: fn(&dyn Display),
}

impl Config {
    /// The keyspace of the login.
    #[must_use]
    pub fn keyspace(&self) -> &str {
        self.security.keyspace().unwrap_or(DEFAULT_NAME)
    }

    pub(super) fn connect(&self, keyspace: &str) -> Result<Clerk, ArchiveError> {
        let security = self.security.clone().with_keyspace(keyspace);
        let clerk = Clerk::connect_secure(&self.endpoints, self.options.clone(), security);
        clerk.map_err(|fault| ArchiveError::Settings(fault.to_string()))
    }
}

impl Archiver {
    pub fn new(store: Store, config: Config) -> Result<Self, ArchiveError> {
        Ok(Self {
            store,
            id: RandomState::new().hash_one(()),
            sources: RefCell::default(),
            settings: SettingsReader::new(config.connect(config.keyspace())?.keyspaces()),
            has_settings: true.into(),
            for_backups: config.connect(config.keyspace())?,
            config,
            native_restorable: Cell::default(),
            native_schedule: Cell::default(),
            log_restorable: Cell::default(),
            log_positions: RefCell::default(),
            unlisted_since: Cell::default(),
            marker: Mutex::default(),
            confirmed: Cell::default(),
            removals: Cell::default(),
            retention: Cell::default(),
            thinning: RefCell::default(),
            buffered: Rc::default(),
            urgent_snapshot: Semaphore::new(1),
            routine_snapshot: Semaphore::new(1),
            uploads: Semaphore::new(UPLOADS_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            tails: Semaphore::new(TAILS_MAX),
            has_worked: Cell::default(),
            counters: Counters::default(),
            started: Instant::now(),
            clock: Clock::new(Reading { monotonic: Duration::ZERO, host: Time::now() }).into(),
            is_clock_reported: Cell::default(),
        })
    }

    pub fn log(&self, text: impl Display) {
        (self.config.log)(&text);
    }

    pub fn warn(&self, text: impl Display) {
        (self.config.warn)(&text);
    }

    /// The archive can restore all native writes up to this time.
    pub fn native_point(&self) -> Option<Time> {
        self.native_restorable.get().map(|it| it.max(self.log_restorable.get().unwrap_or_default()))
    }

    pub fn follows_logs(&self) -> bool {
        !self.log_positions.borrow().is_empty()
    }

    pub fn list_interval(&self) -> Duration {
        self.retention.get().or(self.config.retention).map_or(LIST_INTERVAL, |it| LIST_INTERVAL.min(it / 4))
    }

    /// `task` names the work in the log.
    pub fn retries(&self, task: String, delay_max: Duration) -> Retries<'_> {
        Retries { archiver: self, task, delay: RETRY_DELAY_MIN, delay_max, reported_at: None }
    }

    /// Sleeps until the next multiple of a period, so that all keyspaces read their revisions together.
    pub async fn tick(&self, period: Duration) {
        let elapsed = self.started.elapsed().as_nanos() % period.as_nanos().max(1);
        sleep(period - Duration::from_nanos(elapsed as u64)).await;
    }

    fn reading(&self) -> Reading {
        Reading { monotonic: self.started.elapsed(), host: Time::now() }
    }

    /// `written`: the last time of an earlier run.
    pub fn start_clock(&self, written: Option<Time>) {
        self.clock.borrow_mut().start(written, self.reading());
        self.confirmed.set(self.now());
    }

    pub fn now(&self) -> Time {
        let reading = self.reading();
        let now = self.clock.borrow_mut().now(reading);
        let differs = now.since(reading.host).max(reading.host.since(now)) > TOLERANCE;
        match (self.is_clock_reported.replace(differs), differs) {
            (false, true) => self.warn(format_args!(
                "warning: the clock of this host has jumped, or differs from those of the store and the \
                 cluster; the archive's time is {now}"
            )),
            (true, false) => self.log("the archive's time is that of this host again"),
            _ => {}
        }
        now
    }

    /// `None`: no other clock supports the archiver's. That lasts at most a minute.
    pub fn certain_time(&self) -> Option<Time> {
        let now = self.now();
        (!self.clock.borrow().is_disputed()).then_some(now)
    }

    pub async fn undisputed_time(&self) -> Time {
        loop {
            match self.certain_time() {
                Some(time) => return time,
                None => sleep(RETRY_DELAY_MIN).await,
            }
        }
    }

    /// The time from which the retention counts.
    pub fn passed_time(&self) -> Time {
        self.clock.borrow_mut().passed(self.reading())
    }

    /// Stores an object without encryption, and reads the store's clock from it.
    pub async fn put_and_observe(&self, path: &str, object: Bytes) -> Result<(), ArchiveError> {
        let asked = self.reading();
        self.store.with_key(None).put(path, object).await?;
        let written = self.store.stat(path).await?.written;
        let witness = if self.store.is_directory() { Witness::Directory } else { Witness::Bucket };
        // Some servers send no time.
        if written > Time::default() {
            self.clock.borrow_mut().observe(witness, written, asked, self.reading());
        }
        Ok(())
    }

    /// The settings with every change before this call. `None`: the node cannot export them.
    pub async fn read_settings(&self) -> Result<Option<Rc<Record>>, Fault> {
        let asked = self.reading();
        let on_time = |time| self.clock.borrow_mut().observe(Witness::Node, time, asked, self.reading());
        let record = self.settings.read(on_time).await?;
        match (self.has_settings.replace(record.is_some()), record.is_some()) {
            (true, false) => self.warn(
                "warning: until a node has version 0.3, only snapshots have the users, and the archive gets \
                 no settings and no native keys",
            ),
            (false, true) => self.log("users, settings and native keys are archived from now on"),
            _ => {}
        }
        Ok(record)
    }
}

impl Followed {
    pub fn new(archiver: &Archiver, name: &str) -> Result<Self, ArchiveError> {
        let clerk = archiver.config.connect(name)?;
        Ok(Self {
            name: name.into(),
            keyspace: clerk.keyspace(),
            mirror_calls: clerk.mirror_calls(),
            is_paused: Cell::default(),
            for_snapshots: archiver.config.connect(name)?.keyspace(),
            restorable: archiver.now().into(),
            has_point: Cell::default(),
            position: Cell::default(),
            stop: SetOnce::new(),
            completed_after: Cell::default(),
            log: archiver.config.log,
            warn: archiver.config.warn,
        })
    }

    pub fn log(&self, text: impl Display) {
        (self.log)(&format_args!("keyspace {}: {text}", self.name));
    }

    pub fn warn(&self, text: impl Display) {
        (self.warn)(&format_args!("keyspace {}: {text}", self.name));
    }

    /// Reads the timeline and the revision linearizably.
    pub async fn revision(&self) -> Result<(TimelineId, u64), End> {
        let request = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        let read = unless_mirrored(&self.mirror_calls, self.keyspace.range(request)).await;
        let header = read.map_err(End::Mirrored)??.header.unwrap_or_default();
        Ok((TimelineId(header.cluster_id), header.revision.max(1).cast_unsigned()))
    }
}

/// The backoff and the log lines of a task that is repeated until it succeeds.
pub struct Retries<'a> {
    archiver: &'a Archiver,
    task: String,
    delay: Duration,
    delay_max: Duration,
    reported_at: Option<Instant>,
}

impl Retries<'_> {
    /// Waits for the next attempt, or returns the failure if none can succeed.
    pub async fn after(&mut self, failure: Fault) -> Result<(), Fault> {
        let is_starting = !self.archiver.has_worked.get();
        let is_final = match &failure {
            Fault::Archive(ArchiveError::Settings(_) | ArchiveError::MissingKey(_)) => is_starting,
            // One of many keyspaces may just have been deleted.
            Fault::Cluster(Error::ChangeRequest { .. }) | Fault::BackupCall(Error::ChangeRequest { .. }) => {
                is_starting && !self.archiver.config.all_keyspaces
            }
            other => other.is_final(),
        };
        if is_final {
            return Err(failure);
        }
        self.report(&failure);
        sleep(self.delay).await;
        self.delay = self.delay_max.min(self.delay * 2);
        Ok(())
    }

    pub fn report(&mut self, failure: &Fault) {
        self.archiver.counters.failures.update(|it| it + 1);
        if self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.reported_at = Some(Instant::now());
            self.archiver.warn(format_args!("{} failed, and is retried: {failure}", self.task));
        }
    }

    pub fn succeeded(&mut self) {
        self.delay = RETRY_DELAY_MIN;
        if self.reported_at.take().is_some() {
            self.archiver.log(format_args!("{} works again", self.task));
        }
    }
}

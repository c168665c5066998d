//! One phase: decides which call starts next and when the phase ends, and records the ended calls. It reads
//! no clock and no socket.

use std::fmt;

use distribkv_client::wire::etcdserverpb::RangeRequest;

use crate::args::{KubernetesSettings, PhaseName, Settings};
use crate::kubernetes::calls::{Call, Ended, Operation};
use crate::kubernetes::list::Lists;
use crate::kubernetes::objects::Objects;
use crate::kubernetes::statistics::PhaseResult;
use crate::protocol::field_extractor::{Extracted, Piece};
use crate::protocol::status::ErrorKind;

/// No create starts for this time after one has failed.
const RETRY_PAUSE_NS: u64 = 10_000_000;
/// The gRPC status of a compaction that an earlier run has already made.
const OUT_OF_RANGE: u16 = 11;

/// The type of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// An unmeasured list that reads the revisions of existing objects.
    Learn {
        page_size: u32,
    },
    Create,
    Update,
    Get,
    List {
        page_size: u32,
    },
    Keys {
        page_size: u32,
    },
}

impl Step {
    /// The phases of a run.
    pub fn all(options: &KubernetesSettings) -> Vec<Self> {
        let page_size = options.page_sizes.iter().copied().max().unwrap_or(1);
        let mut steps = Vec::new();
        if options.phases.first() != Some(&PhaseName::Create) {
            steps.push(Self::Learn { page_size });
        }
        for name in &options.phases {
            match name {
                PhaseName::Create => steps.push(Self::Create),
                PhaseName::Update => steps.push(Self::Update),
                PhaseName::Get => steps.push(Self::Get),
                PhaseName::List => {
                    steps.extend(options.page_sizes.iter().map(|&page_size| Self::List { page_size }))
                }
                PhaseName::Keys => steps.push(Self::Keys { page_size }),
            }
        }
        steps
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Learn { .. } => "learn",
            Self::Create => "create",
            Self::Update => "update",
            Self::Get => "get",
            Self::List { page_size } => return write!(f, "list-{page_size}"),
            Self::Keys { .. } => "keys",
        })
    }
}

pub struct Phase<'a> {
    pub result: PhaseResult,
    settings: &'a Settings,
    step: Step,
    start_ns: u64,
    /// Calls for single objects per second; `None` in a closed loop.
    rate: Option<u64>,
    /// The phase `update` lasts for at least this many successful writes.
    writes_min: u64,
    writes: u64,
    /// Calls for single objects that have started, without retries.
    started: u64,
    /// Calls in flight, except compactions.
    in_flight: usize,
    /// Objects whose create has failed.
    retries: Vec<u32>,
    paused_until_ns: u64,
    /// The end of the last successful call of the phase's own type.
    progress_ns: u64,
    lists: Lists,
    is_stopped: bool,
}

impl<'a> Phase<'a> {
    pub fn new(step: Step, settings: &'a Settings, options: &KubernetesSettings, start_ns: u64) -> Self {
        let (lists, rate) = match step {
            Step::Learn { page_size } => (Lists::new(page_size, true, 1), Some(0)),
            Step::Keys { page_size } => (Lists::new(page_size, true, options.lists), Some(0)),
            Step::List { page_size } => {
                (Lists::new(page_size, false, options.lists), Some(u64::from(options.list_update_rate)))
            }
            Step::Update => (Lists::new(0, false, 0), settings.rate),
            Step::Create | Step::Get => (Lists::new(0, false, 0), None),
        };
        Self {
            result: PhaseResult::new(step.to_string()),
            settings,
            step,
            start_ns,
            rate,
            writes_min: (options.updates_per_key * settings.keys as f64).ceil() as u64,
            writes: 0,
            started: 0,
            in_flight: 0,
            retries: Vec::new(),
            paused_until_ns: 0,
            progress_ns: start_ns,
            lists,
            is_stopped: false,
        }
    }

    pub fn start_ns(&self) -> u64 {
        self.start_ns
    }

    pub fn list_revision(&self) -> Option<u64> {
        self.lists.revision()
    }

    /// Starts no more calls.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Whether the last call has ended.
    pub fn is_done(&self, now_ns: u64) -> bool {
        self.in_flight == 0 && !self.has_work(now_ns)
    }

    fn has_work(&self, now_ns: u64) -> bool {
        let is_in_time = now_ns - self.start_ns < self.settings.duration.as_nanos() as u64;
        let has_work = match self.step {
            Step::Create => self.started < self.settings.keys || !self.retries.is_empty(),
            Step::Update => is_in_time || self.writes + (self.in_flight as u64) < self.writes_min,
            Step::Get => is_in_time,
            Step::Learn { .. } | Step::List { .. } | Step::Keys { .. } => !self.lists.is_done(),
        };
        has_work && !self.is_stopped
    }

    /// Gives up if no call has succeeded for too long.
    pub fn check_progress(&mut self, now_ns: u64) {
        let limit = self.settings.key_time_max.max(self.settings.timeout);
        if self.has_work(now_ns) && now_ns - self.progress_ns > limit.as_nanos() as u64 {
            self.fail(format!("no call succeeded for {limit:?}"));
        }
    }

    fn fail(&mut self, reason: String) {
        self.result.failure.get_or_insert(reason);
        self.stop();
    }

    /// The time of the next call for a single object; `None` if a call must end first, or none follows.
    pub fn due_ns(&self, now_ns: u64) -> Option<u64> {
        if !self.has_work(now_ns)
            || self.in_flight as u64 >= self.settings.keys.min(self.settings.in_flight as u64)
        {
            return None;
        }
        let Some(rate) = self.rate else { return Some(now_ns.max(self.paused_until_ns)) };
        let offset_ns = (u128::from(self.started) * 1_000_000_000).checked_div(u128::from(rate))?;
        Some(self.start_ns + offset_ns as u64)
    }

    /// The next call for a single object, if one is due.
    pub fn next_call(&mut self, now_ns: u64, objects: &mut Objects) -> Option<Call> {
        let start_ns = self.due_ns(now_ns).filter(|due_ns| *due_ns <= now_ns)?;
        self.in_flight += 1;
        if let Some(object) = self.retries.pop() {
            return Some(Call { operation: Operation::Create { object }, start_ns });
        }
        let operation = match self.step {
            Step::Create => Operation::Create { object: self.started as u32 },
            Step::Get => Operation::Get { object: objects.choose() },
            _ => Operation::Update { object: objects.lock_any() },
        };
        self.started += 1;
        Some(Call { operation, start_ns })
    }

    /// The request for the next page, if one is due.
    pub fn next_page(&mut self) -> Option<RangeRequest> {
        let request = if self.is_stopped { None } else { self.lists.next_request() }?;
        self.in_flight += 1;
        Some(request)
    }

    pub fn visit_page(&mut self, piece: Piece<'_>, objects: &mut Objects) {
        // The revisions of a list during updates may be older than the known ones.
        self.lists.visit(piece, matches!(self.step, Step::Learn { .. }).then_some(objects));
    }

    /// Records an ended call. Returns the revision of a successful write.
    pub fn end_call(&mut self, ended: &Ended, now_ns: u64, objects: &mut Objects) -> Option<u64> {
        let Ended { call: Call { operation, start_ns }, outcome } = *ended;
        let latency_ns = now_ns - start_ns;
        if let Operation::Compact { .. } = operation {
            let error =
                outcome.err().filter(|kind| !matches!(kind, ErrorKind::Status { code: OUT_OF_RANGE, .. }));
            self.result.compactions.record(latency_ns, error);
            return None;
        }
        self.in_flight -= 1;
        if matches!((self.step, operation), (Step::List { .. }, Operation::Update { .. })) {
            self.result.updates.record(latency_ns, outcome.err());
        } else {
            let count =
                |found: Extracted| if operation == Operation::Page { u64::from(found.rows) } else { 1 };
            self.result.record(latency_ns, outcome.map(count));
            self.result.duration_ns = now_ns - self.start_ns;
            self.progress_ns = if outcome.is_ok() { now_ns } else { self.progress_ns };
        }
        match (operation, outcome) {
            (Operation::Create { object } | Operation::Update { object }, Ok(found)) => {
                return self.end_write(object, found, objects);
            }
            (Operation::Create { object }, Err(_)) => {
                self.retries.push(object);
                self.paused_until_ns = now_ns + RETRY_PAUSE_NS;
            }
            (Operation::Update { object }, Err(_)) => objects.unlock(object),
            (Operation::Get { .. }, Ok(found)) => self.result.not_found += u64::from(found.rows == 0),
            (Operation::Page, _) => self.end_page(outcome, objects),
            (Operation::Get { .. }, Err(_)) | (Operation::Compact { .. }, _) => {}
        }
        None
    }

    fn end_write(&mut self, object: u32, found: Extracted, objects: &mut Objects) -> Option<u64> {
        objects.unlock(object);
        objects
            .set_revision(object, if found.succeeded { found.new_revision } else { found.current_revision });
        self.writes += u64::from(found.succeeded);
        self.result.conflicts += u64::from(!found.succeeded);
        found.succeeded.then_some(found.new_revision)
    }

    fn end_page(&mut self, outcome: Result<Extracted, ErrorKind>, objects: &Objects) {
        if let Err(reason) = self.lists.end_page(outcome, self.settings.keys) {
            return self.fail(reason);
        }
        if matches!(self.step, Step::Learn { .. }) && self.lists.is_done() && objects.missing() > 0 {
            self.fail(format!("{} objects do not exist: run the phase create first", objects.missing()));
        }
    }
}

//! The event loop. Each turn reads all connections, starts the calls that are due, and writes them.
//!
//! Each endpoint has `--connections` for the calls, one connection for pages and one for its watcher, so that
//! large responses do not delay small ones. Calls and pages go to the endpoints in turn.

use std::io;
use std::ops::Range;
use std::task::{Context, Poll};
use std::time::Instant;

use distribkv_client::wire::etcdserverpb::CompactionRequest;

use crate::args::{KubernetesSettings, Settings};
use crate::engine::timer::Alarm;
use crate::kubernetes::calls::{Call, Calls, Operation, Sent};
use crate::kubernetes::compactor::Compactor;
use crate::kubernetes::link::{Link, Path};
use crate::kubernetes::objects::{Objects, Values, key_of};
use crate::kubernetes::phase::{Phase, Step};
use crate::kubernetes::report::interval_line;
use crate::kubernetes::statistics::{CallCounts, PhaseResult, WatchCounts};
use crate::kubernetes::watcher::Watcher;
use crate::output;
use crate::protocol::control::framed;
use crate::protocol::etcd;
use crate::protocol::field_extractor::Piece;
use crate::protocol::http2::Request;
use crate::protocol::protobuf::write_prefix;
use crate::protocol::status::ErrorKind;
use crate::report::usage::Meter;
use crate::run::RunError;

/// Interval of the checks for deadlines, redials, compactions and lines of progress.
const TICK_NS: u64 = 20_000_000;
/// Time limit for connecting to all endpoints and creating their watchers.
const CONNECT_NS_MAX: u64 = 10_000_000_000;

pub struct Driver<'a> {
    settings: &'a Settings,
    options: &'a KubernetesSettings,
    epoch: Instant,
    alarm: Alarm,
    links: Vec<Link>,
    call_links: Rotation,
    page_links: Rotation,
    watchers: Vec<Watcher>,
    calls: Calls,
    objects: Objects,
    values: Values,
    compactor: Compactor,
    /// The encoded request, with its prefix.
    request: Vec<u8>,
    meter: Meter,
    tick_ns: u64,
    report_ns: u64,
    /// When the last call of the phase ended.
    done_ns: Option<u64>,
}

/// Links that are used in turn.
struct Rotation {
    links: Range<usize>,
    next: usize,
}

impl Rotation {
    fn new(links: Range<usize>) -> Self {
        Self { next: links.start, links }
    }

    /// The next link that can take a request.
    fn peek(&self, links: &[Link]) -> Option<usize> {
        (self.next..self.links.end).chain(self.links.start..self.next).find(|link| links[*link].has_room())
    }

    fn advance_past(&mut self, link: usize) {
        self.next = link + 1;
    }
}

fn elapsed_ns(epoch: Instant) -> u64 {
    epoch.elapsed().as_nanos() as u64
}

impl<'a> Driver<'a> {
    /// Must be called inside a runtime.
    pub fn new(settings: &'a Settings, options: &'a KubernetesSettings) -> io::Result<Self> {
        let new_links = || settings.endpoints.iter().map(|address| Link::new(address, settings));
        let links: Vec<Link> = (0..=settings.connections).flat_map(|_| new_links()).collect();
        let first_page_link = settings.connections * settings.endpoints.len();
        Ok(Self {
            settings,
            options,
            alarm: Alarm::new()?,
            call_links: Rotation::new(0..first_page_link),
            page_links: Rotation::new(first_page_link..links.len()),
            links,
            watchers: new_links().map(Watcher::new).collect(),
            calls: Calls::default(),
            objects: Objects::new(settings),
            values: Values::new(settings, options.incompressible_percent),
            compactor: Compactor::new(options.compact_interval),
            request: Vec::new(),
            meter: Meter::default(),
            tick_ns: 0,
            report_ns: 0,
            done_ns: None,
            epoch: Instant::now(),
        })
    }

    /// Ready when every connection is up and every watcher is created.
    pub fn poll_connect(&mut self, context: &mut Context<'_>) -> Poll<Result<(), RunError>> {
        let now_ns = elapsed_ns(self.epoch);
        for link in &mut self.links {
            link.poll(now_ns, context, &mut |_| {});
            link.flush(context);
        }
        let mut counts = WatchCounts::default();
        for watcher in &mut self.watchers {
            watcher.poll(|| now_ns, &mut counts, context);
            self.compactor.observe(watcher.revision().unwrap_or(0));
        }
        let down = self.links.iter().find(|link| !link.has_room());
        let uncreated = self.watchers.iter().find(|watcher| watcher.revision().is_none());
        let reason = match (down, uncreated) {
            (None, None) if counts.restarts == 0 => return Poll::Ready(Ok(())),
            (Some(link), _) if counts.restarts == 0 => format!("cannot connect to {}", link.address()),
            (None, Some(watcher)) if counts.restarts == 0 => {
                format!("{} created no watcher", watcher.address())
            }
            _ => return Poll::Ready(Err(RunError::Activity("the server refused a watcher".into()))),
        };
        if now_ns >= CONNECT_NS_MAX {
            return Poll::Ready(Err(RunError::Activity(reason)));
        }
        self.alarm.set(now_ns + TICK_NS, now_ns, context).map_err(RunError::Io)?;
        Poll::Pending
    }

    pub fn begin(&mut self, step: Step) -> Phase<'a> {
        let now_ns = elapsed_ns(self.epoch);
        self.meter.begin(now_ns, 0);
        (self.report_ns, self.done_ns) = (now_ns + self.options.report_interval.as_nanos() as u64, None);
        Phase::new(step, self.settings, self.options, now_ns)
    }

    /// Ready when the last call has ended, and the watchers have caught up or `--timeout` has passed.
    pub fn poll_phase(&mut self, phase: &mut Phase<'_>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.read(phase, context);
        let now_ns = elapsed_ns(self.epoch);
        if now_ns >= self.tick_ns {
            self.tick_ns = now_ns + TICK_NS;
            self.tick(phase, now_ns);
        }
        self.write(phase, context);
        let now_ns = elapsed_ns(self.epoch);
        if phase.is_done(now_ns) {
            let waited_ns = now_ns - *self.done_ns.get_or_insert(now_ns);
            let is_late = waited_ns >= self.settings.timeout.as_nanos() as u64;
            if is_late || !self.watchers.iter().any(Watcher::is_behind) {
                return Poll::Ready(Ok(()));
            }
        }
        // Without a free link, a call that is due waits for a socket or a tick.
        let due_ns = self.call_links.peek(&self.links).and(phase.due_ns(now_ns));
        self.alarm.set(due_ns.unwrap_or(u64::MAX).min(self.tick_ns), now_ns, context)?;
        Poll::Pending
    }

    /// Ends a phase. Calls are still outstanding only after a signal.
    pub fn finish(&mut self, mut phase: Phase<'_>) -> PhaseResult {
        if !phase.is_done(elapsed_ns(self.epoch)) {
            self.calls.expire(u64::MAX, ErrorKind::Unanswered, &mut self.links);
            self.end_calls(&mut phase);
        }
        let (mut result, now_ns) = (phase.result, elapsed_ns(self.epoch));
        for watcher in &mut self.watchers {
            watcher.end_phase(now_ns, &mut result.watch);
        }
        result.uncompacted_revisions = self.compactor.uncompacted();
        let calls = result.total(CallCounts::succeeded) + result.total(CallCounts::failed);
        result.usage = self.meter.end(now_ns, calls).unwrap_or_default();
        result
    }

    fn read(&mut self, phase: &mut Phase<'_>, context: &mut Context<'_>) {
        let (epoch, now_ns) = (self.epoch, elapsed_ns(self.epoch));
        for link in 0..self.links.len() {
            let Self { links, calls, objects, .. } = self;
            let mut page_visitor = |piece: Piece<'_>| phase.visit_page(piece, objects);
            links[link].poll(now_ns, context, &mut |event| calls.take(event, &mut page_visitor));
            self.end_calls(phase);
        }
        for watcher in &mut self.watchers {
            watcher.poll(|| elapsed_ns(epoch), &mut phase.result.watch, context);
        }
    }

    fn end_calls(&mut self, phase: &mut Phase<'_>) {
        let mut clock = None;
        while let Some(ended) = self.calls.pop_ended() {
            let now_ns = *clock.get_or_insert_with(|| elapsed_ns(self.epoch));
            let Some(revision) = phase.end_call(&ended, now_ns, &mut self.objects) else { continue };
            self.compactor.observe(revision);
            for watcher in &mut self.watchers {
                watcher.expect(revision, now_ns, &mut phase.result.watch);
            }
        }
    }

    fn tick(&mut self, phase: &mut Phase<'_>, now_ns: u64) {
        phase.check_progress(now_ns);
        let sent_before_ns = now_ns.saturating_sub(self.settings.timeout.as_nanos() as u64);
        self.calls.expire(sent_before_ns, ErrorKind::Timeout, &mut self.links);
        self.end_calls(phase);
        if let Some(link) = self.call_links.peek(&self.links)
            && let Some(revision) = self.compactor.next(now_ns, phase.list_revision())
        {
            self.send(link, Call { operation: Operation::Compact { revision }, start_ns: now_ns }, now_ns);
        }
        if now_ns >= self.report_ns {
            self.report_ns += self.options.report_interval.as_nanos() as u64;
            let interval = phase.result.end_interval(now_ns - phase.start_ns());
            output::write_stderr(interval_line(&phase.result.name, &interval));
        }
    }

    fn write(&mut self, phase: &mut Phase<'_>, context: &mut Context<'_>) {
        let now_ns = elapsed_ns(self.epoch);
        if let Some(link) = self.page_links.peek(&self.links)
            && let Some(request) = phase.next_page()
        {
            self.page_links.advance_past(link);
            self.request = framed(&request).into();
            self.send(link, Call { operation: Operation::Page, start_ns: now_ns }, now_ns);
        }
        while let Some(link) = self.call_links.peek(&self.links)
            && let Some(call) = phase.next_call(now_ns, &mut self.objects)
        {
            self.call_links.advance_past(link);
            self.send(link, call, now_ns);
        }
        for link in &mut self.links {
            link.flush(context);
        }
    }

    /// Queues a call on a link that has room for it.
    fn send(&mut self, link: usize, call: Call, now_ns: u64) {
        let path = self.encode(call.operation) as usize;
        let session = self.links[link].session().expect("the link has room");
        let request = &self.request;
        self.calls.start(call, |token| {
            let stream =
                session.send(Request { token, path }, request.len(), |out| out.extend_from_slice(request));
            Sent { link, stream, at_ns: now_ns }
        });
    }

    /// Encodes the request, except that of a page, which its list provides.
    fn encode(&mut self, operation: Operation) -> Path {
        let (object, revision) = match operation {
            Operation::Page => return Path::Range,
            Operation::Compact { revision } => {
                self.request =
                    framed(&CompactionRequest { revision: revision as i64, physical: false }).into();
                return Path::Compact;
            }
            Operation::Get { object } => {
                let key = key_of(object);
                self.request.clear();
                write_prefix(etcd::one_len(&key), &mut self.request);
                etcd::write_one(&key, &mut self.request);
                return Path::Range;
            }
            Operation::Create { object } => (object, 0),
            Operation::Update { object } => (object, self.objects.revision(object)),
        };
        let (key, value) = (key_of(object), self.values.next());
        self.request.clear();
        write_prefix(etcd::cas_len(&key, value, revision), &mut self.request);
        etcd::write_cas(&key, value, revision, &mut self.request);
        Path::Txn
    }
}

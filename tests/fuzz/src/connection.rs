//! Runs the edge's side of a connection on given input, without a socket or a store. The streams answer by
//! themselves.
//!
//! It checks the following for any input:
//! - The numbers of streams and of output bytes stay within the limits.
//! - Output frames are complete, and no frame of a stream follows its end.
//! - No wakeup is missed: a task that was not woken cannot make progress, and no complete frame is left
//!   unread when all tasks sleep.
//!
//! The session itself asserts that no byte of a window is lost, and that nothing remains of closed streams.
//!
//! The connection's windows may be smaller than the protocol's initial windows, so that a few frames fill
//! them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use distribkv_base::http2::frame::{self, Head, Kind, WINDOW_BYTES_FIRST};
use distribkv_edge::EdgeLimits;
use distribkv_edge::http2::{Body, Channel, Field, Sender, Session};
use distribkv_edge::limits::budget::CoreBudget;

/// The most output that a stream causes besides its data: headers, trailers, window updates and a reset.
const STREAM_BYTES_MAX: usize = 300;

/// The result of a connection.
#[derive(Debug, PartialEq, Eq)]
pub struct Replayed {
    /// The ids of the opened streams.
    pub opened: Vec<u32>,
    /// The output.
    pub output: Vec<u8>,
    /// Whether the connection has ended.
    pub is_finished: bool,
}

/// Processes the input in these chunks. No stream answers, so the result must not depend on the sizes of
/// the chunks.
pub fn replay_unanswered<'a>(chunks: impl IntoIterator<Item = &'a [u8]>, limits: EdgeLimits) -> Replayed {
    let mut replay = Replay::new(limits);
    for chunk in chunks {
        replay.receive(chunk);
    }
    let opened = replay.tasks.iter().map(|task| task.id).collect();
    let session = replay.channel.session();
    Replayed { opened, output: session.output().to_vec(), is_finished: session.is_finished() }
}

/// Processes the input in these chunks while the streams answer in different ways. Panics if a check listed
/// in the module docs fails.
pub fn replay_answered<'a>(chunks: impl IntoIterator<Item = &'a [u8]>, limits: EdgeLimits) -> Replayed {
    let mut replay = Replay::new(limits);
    let mut replayed = Replayed { opened: Vec::new(), output: Vec::new(), is_finished: false };
    for (at, chunk) in chunks.into_iter().enumerate() {
        replay.run_turn(chunk, &mut replayed);
        // Simulate a socket that does not always accept output.
        if at % 3 > 0 {
            replay.write(&mut replayed.output);
        }
        if at % 16 == 15 {
            replay.channel.session().send_keepalive_ping();
        }
    }
    replay.settle(&mut replayed);
    replayed.is_finished = replay.channel.session().is_finished();
    replay.channel.session().disconnect();
    replay.run_tasks();
    assert!(replay.tasks.is_empty(), "a lost connection leaves streams behind");
    check_frames(&replayed.output);
    replayed
}

struct Replay {
    limits: EdgeLimits,
    channel: Channel,
    /// Input that is not processed yet.
    input: Vec<u8>,
    tasks: Vec<Task>,
}

impl Replay {
    fn new(limits: EdgeLimits) -> Self {
        let budget = CoreBudget::new(limits.core_bytes_max).connection(limits.connection_bytes_max);
        let session = match limits.connection_window_bytes < WINDOW_BYTES_FIRST {
            true => Session::with_small_windows(limits, budget),
            false => Session::new(limits, budget),
        };
        Self { limits, channel: Channel::new(session), input: Vec::new(), tasks: Vec::new() }
    }

    /// Processes a chunk, and returns the ids of new streams.
    fn receive(&mut self, chunk: &[u8]) -> Vec<u32> {
        self.input.extend_from_slice(chunk);
        let mut opened = Vec::new();
        let taken = self.channel.session().receive(&self.input, &mut opened);
        self.input.drain(..taken);
        let ids: Vec<u32> = opened.into_iter().map(|stream| stream.id).collect();
        self.tasks.extend(ids.iter().map(|id| Task::new(*id, &self.channel)));
        ids
    }

    /// Processes a chunk, runs the tasks and checks the result.
    fn run_turn(&mut self, chunk: &[u8], replayed: &mut Replayed) {
        self.channel.session().begin_turn();
        replayed.opened.extend(self.receive(chunk));
        self.run_tasks();
        self.check_limits();
        self.check_no_missed_wakeup();
    }

    /// Runs woken tasks until all of them sleep.
    fn run_tasks(&mut self) {
        while let Some(at) = self.tasks.iter().position(Task::take_woken) {
            if self.tasks[at].run().is_ready() {
                self.tasks.swap_remove(at);
            }
        }
    }

    /// Continues until there is no more progress. All complete frames have to be processed then.
    fn settle(&mut self, replayed: &mut Replayed) {
        loop {
            let before = (self.input.len(), replayed.output.len());
            self.run_turn(&[], replayed);
            self.write(&mut replayed.output);
            if (self.input.len(), replayed.output.len()) == before {
                break;
            }
        }
        let whole = self.input.split_first_chunk().filter(|(head, rest)| Head::read(head).len <= rest.len());
        assert!(
            self.channel.session().is_finished() || whole.is_none(),
            "{:?} was not processed",
            whole.map(|(head, _)| head)
        );
    }

    /// Writes all output.
    fn write(&mut self, output: &mut Vec<u8>) {
        let mut session = self.channel.session();
        output.extend_from_slice(session.output());
        session.output_written();
    }

    fn check_limits(&self) {
        let limits = &self.limits;
        let streams_max = limits.streams_max as usize;
        assert!(self.tasks.len() <= streams_max, "{} tasks, at most {streams_max}", self.tasks.len());
        // Open, new and refused streams may all end before the output is written.
        let ends = 2 * streams_max + limits.pending_reset_streams_max + limits.error_resets_max;
        let out_max = 2 * limits.connection_send_bytes_max + ends * STREAM_BYTES_MAX;
        let out = self.channel.session().output().len();
        assert!(out <= out_max, "{out} bytes of output, at most {out_max}");
    }

    fn check_no_missed_wakeup(&mut self) {
        for task in &mut self.tasks {
            let before = (task.step, self.channel.session().output().len());
            let polled = task.run();
            let after = (task.step, self.channel.session().output().len());
            assert!(
                polled.is_pending() && before == after,
                "stream {} was not woken, but made progress: {before:?} {after:?}",
                task.id
            );
        }
    }
}

/// The next step of a stream's task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Read the request. Its data so far asks for an answer of this many bytes.
    Read(usize),
    /// Send this many bytes, and then the trailers.
    Send(usize),
    /// Wait until the stream is reset.
    Wait,
    /// Fail without reading the request.
    Fail,
    /// The task has ended.
    End,
}

/// The task of one stream. The id determines its behavior. The stream is closed when the sender is dropped.
struct Task {
    id: u32,
    step: Step,
    body: Body,
    sender: Option<Sender>,
    wake_flag: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Task {
    fn new(id: u32, channel: &Channel) -> Self {
        let step = match id / 2 % 8 {
            0 => Step::Fail,
            // It does not read the request.
            4 => Step::Wait,
            _ => Step::Read(0),
        };
        let (body, sender) = channel.stream(id);
        Self { id, step, body, sender: Some(sender), wake_flag: Arc::new(WakeFlag(AtomicBool::new(true))) }
    }

    fn take_woken(&self) -> bool {
        self.wake_flag.0.swap(false, Ordering::Relaxed)
    }

    /// Runs the task. Ready when it has ended.
    fn run(&mut self) -> Poll<()> {
        let waker = Waker::from(Arc::clone(&self.wake_flag));
        let context = &mut Context::from_waker(&waker);
        while let Some(sender) = &mut self.sender
            && self.step != Step::End
        {
            self.step = match self.step {
                Step::Read(requested) => match ready!(self.body.poll_data(context)) {
                    Some(Err(_)) => Step::End,
                    Some(Ok(part)) => Step::Read(requested + 3 * part.len()),
                    None => self.answer(requested),
                },
                Step::Send(0) => self.end(|sender| sender.trailers(None)),
                Step::Send(requested) => match ready!(sender.poll_capacity(requested, context)) {
                    Err(_) => Step::End,
                    Ok(capacity) => {
                        let bytes = capacity.min(requested);
                        sender.data(&vec![0; bytes]).expect("the data fits into the capacity");
                        Step::Send(requested - bytes)
                    }
                },
                Step::Wait => {
                    ready!(sender.poll_gone(context));
                    Step::End
                }
                Step::Fail => {
                    let failure = [Field { name: "grpc-status", value: "5".to_owned() }];
                    self.end(|sender| sender.fail(&failure))
                }
                Step::End => Step::End,
            };
        }
        Poll::Ready(())
    }

    /// Returns the next step after the end of the request.
    fn answer(&mut self, requested: usize) -> Step {
        match self.id / 2 % 8 {
            1 => self.end(|sender| sender.http(415)),
            // The stream is dropped without an answer.
            2 => Step::End,
            3 => Step::Wait,
            _ if self.sender.as_mut().is_some_and(|sender| sender.head().is_ok()) => Step::Send(requested),
            _ => Step::End,
        }
    }

    fn end(&mut self, send: impl FnOnce(Sender)) -> Step {
        if let Some(sender) = self.sender.take() {
            send(sender);
        }
        Step::End
    }
}

/// Checks the output for rules that do not depend on the input.
fn check_frames(output: &[u8]) {
    let (mut ended, mut rest, mut continued) = (BTreeSet::new(), output, None);
    while let Some((head, after)) = rest.split_first_chunk() {
        let Head { len, kind, flags, stream } = Head::read(head);
        assert!(len <= frame::PAYLOAD_BYTES_MAX, "a frame of {len} bytes");
        assert_eq!(
            continued,
            (kind == Kind::Continuation).then_some(stream),
            "a header block must be contiguous"
        );
        let has_ended = ended.contains(&stream);
        assert!(
            matches!(kind, Kind::Reset | Kind::Continuation) || !has_ended,
            "{kind:?} on stream {stream} after its end"
        );
        let is_block = matches!(kind, Kind::Headers | Kind::Continuation);
        continued = (is_block && flags & frame::END_HEADERS == 0).then_some(stream);
        let is_last = matches!(kind, Kind::Headers | Kind::Data) && flags & frame::END_STREAM != 0;
        if is_last || kind == Kind::Reset {
            ended.insert(stream);
        }
        rest = after.get(len..).expect("a complete frame");
    }
    assert!(rest.is_empty() && continued.is_none(), "the output ends with an incomplete frame");
}

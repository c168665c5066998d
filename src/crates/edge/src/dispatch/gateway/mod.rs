//! The etcd API as JSON under `/v3/`. A request becomes a gRPC call of this core, so it has the same
//! services, access control, limits and metrics.
//!
//! ```text
//! login ─► body ─► json ─► messages ─► stream, in a task of its own ─► Pipe ─► json ─► response
//! ```
//!
//! Invariants:
//! - A request of a browser is refused. Any page can make a browser send a POST, with its user's certificate.
//! - The body of a caller who may not use the method is neither kept nor parsed.
//! - Each message of a stream is one line, and in HTTP/1.1 one chunk of the response.
//! - The call is cancelled when the client closes the connection, or resets the stream of HTTP/2.

use std::rc::Rc;

use bytes::{Buf as _, Bytes, BytesMut};
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;
use futures_lite::future::or;
use serde_json::json;

use super::Dispatcher;
use super::exchange::{BodyBuffer, Exchange, within};
use super::stream::{self, Accepted, Incoming, MethodCache, Opened};
use crate::access::{Caller, Callers, ClientInfo};
use crate::grpc::frame::PREFIX_BYTES;
use crate::grpc::{CallError, Code, Inlet, Pipe, Status, etcd_error as error};
use crate::http2::{Gone, RequestFields};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::web::request::Request;
use crate::web::response::{Code as HttpCode, Response};

mod json;
mod paths;
mod request_encoder;

pub use json::Route;

/// Longer messages are converted on another thread, and longer answers need memory that is free.
const SHORT_BYTES_MAX: usize = 32 << 10;
/// So are requests with more values.
const SHORT_VALUES_MAX: usize = 1024;
/// The memory of an answer and its JSON form, as a multiple of its length.
const MEMORY_PER_BYTE: usize = 4;
/// The longest answer to a write or a watcher that may exceed the bytes in flight.
const FORCED_BYTES_MAX: usize = 16 << 20;

/// Whether a path belongs to the gateway.
pub(crate) fn serves(path: &str) -> bool {
    paths::below_prefix(path).is_some()
}

/// The state of an HTTP/1 connection or an HTTP/2 stream that uses the gateway.
pub(crate) struct Gateway<E: Env, S: Store> {
    dispatcher: Rc<Dispatcher<E, S>>,
    budget: Budget,
    callers: Callers,
    methods: MethodCache,
}

/// The answers of a running call.
struct Answers {
    route: &'static Route,
    caller: Caller,
    pipe: Pipe,
    /// Bytes of the pipe that follow the last message.
    unread: BytesMut,
}

/// An answer as JSON, with its memory.
type Converted = (Vec<u8>, Reservation);

impl<E: Env, S: Store> Gateway<E, S> {
    /// The budget is that of the connection.
    pub(crate) fn new(dispatcher: Rc<Dispatcher<E, S>>, budget: Budget, client: ClientInfo) -> Self {
        budget.widen();
        Self { dispatcher, budget, callers: Callers::new(client), methods: MethodCache::default() }
    }

    /// Answers a request whose head was read.
    pub(crate) async fn answer(&mut self, wire: &mut impl Exchange, request: &Request) -> Result<(), Gone> {
        let mut answers = match self.start(wire, request).await {
            Ok(answers) => answers,
            Err(error) => return fail(wire, error).await,
        };
        let head = Response::new(HttpCode::Ok, "application/json", String::new());
        match self.next(&mut answers, wire).await {
            Err(error) => fail(wire, error).await,
            Ok(None) => wire.respond(&head, &[]).await,
            Ok(Some(first)) if answers.route.streams_answers() => {
                wire.begin_stream(&head).await?;
                self.stream(wire, answers, first).await
            }
            Ok(Some((json, _memory))) => wire.respond(&head, &json).await,
        }
    }

    /// Reads a request, and starts its call. After an error, the connection may have unread bytes of it.
    async fn start(&mut self, wire: &mut impl Exchange, request: &Request) -> Result<Answers, CallError> {
        let route = route_of(request).map_err(|status| {
            if let Some(route) = Route::of(&request.path) {
                let edge = &self.dispatcher.scope;
                edge.auditor().refusal(
                    &route.grpc_path,
                    edge.options().services,
                    &self.callers.of(None),
                    &status,
                );
            }
            CallError::Failed(status)
        })?;
        let closed = async {
            wire.closed().await;
            Err(CallError::Gone)
        };
        let (answers, accepted) = or(async { Ok(self.admit(route, request).await) }, closed).await?;
        let (dispatcher, budget) = (Rc::clone(&self.dispatcher), self.budget.clone());
        let edge = &self.dispatcher.scope;
        let mut body = BodyBuffer {
            bytes: Vec::new(),
            // Base64 takes a third more, and the names of the fields need some room.
            bytes_max: edge.options().etcd.message_bytes_max() * 3 / 2,
            discarded: accepted.is_none().then_some(0),
            reserved: budget.force_reserve(0),
        };
        let timeout = edge.limits().stall_timeout;
        within(edge.env(), timeout, wire.read_body(&mut body)).await.unwrap_or_else(|| {
            let text = format!("the request is incomplete after {timeout:?}");
            Err(CallError::Failed(Status::new(Code::DeadlineExceeded, Reason::Unspecified, text)))
        })?;
        let Some(mut accepted) = accepted else { return Ok(answers) };
        let converted = self.convert(route, &accepted.caller, body).await;
        match converted.and_then(|body| wire.begin_call(accepted.method, &accepted.caller).map(|()| body)) {
            Ok((frames, reserved)) => edge.env().spawn(async move {
                accepted.messages.set_body(frames);
                stream::serve(&dispatcher, &budget, Opened::Admitted(accepted), None).await;
                drop(reserved);
            }),
            Err(status) => accepted.reply.fail(edge, &status),
        }
        Ok(answers)
    }

    /// Converts a body to gRPC messages.
    async fn convert(
        &self,
        route: &'static Route,
        caller: &Caller,
        body: BodyBuffer,
    ) -> Result<(Bytes, Reservation), Status> {
        let BodyBuffer { bytes, mut reserved, .. } = body;
        let frames = if bytes.len() <= SHORT_BYTES_MAX && json::values_of(&bytes) <= SHORT_VALUES_MAX {
            route.requests_of(&bytes)
        } else {
            let _memory =
                self.reserve(caller, json::memory_for(&bytes)).ok_or_else(error::too_many_requests)?;
            self.dispatcher.scope.env().offload(move || route.requests_of(&bytes)).await
        };
        // The call counts each message that it takes. Only a stream has others that wait.
        reserved.shrink_to(if route.streams_answers() { frames.as_ref().map_or(0, Bytes::len) } else { 0 });
        Ok((frames.map_err(Status::invalid)?, reserved))
    }

    /// Checks the caller. `None`: the call is refused, and its answers have the reason.
    async fn admit(&mut self, route: &'static Route, request: &Request) -> (Answers, Option<Accepted>) {
        let token = request.authorization.as_deref().map(|text| text.strip_prefix("Bearer ").unwrap_or(text));
        let token = request.token.as_deref().or(token);
        let caller = self.callers.of(token.filter(|token| !token.is_empty()).map(Rc::from).as_ref());
        let mut headers = RequestFields::default();
        headers.timeout = request.timeout.clone().map(|timeout| timeout.map_err(Rc::from));
        (headers.is_post, headers.is_grpc) = (Some(true), Some(true));
        (headers.path, headers.requires_leader) =
            (Some(route.grpc_path.as_str().into()), request.requires_leader);
        let (edge, (pipe, sender)) = (&self.dispatcher.scope, Pipe::open());
        let incoming =
            Incoming { headers: &headers, caller: caller.clone(), body: Inlet::Whole(None), sender };
        let accepted = match stream::accept(edge, &self.budget, &mut self.methods, incoming) {
            Ok(Opened::Admitted(accepted)) => Some(accepted),
            Ok(Opened::Waiting(unchecked)) => stream::admit_late(edge, &self.budget, *unchecked).await,
            Err(rejection) => {
                rejection.answer(edge);
                None
            }
        };
        (Answers { route, caller, pipe, unread: BytesMut::new() }, accepted)
    }

    /// Sends the lines of a stream.
    async fn stream(
        &self,
        wire: &mut impl Exchange,
        mut answers: Answers,
        first: Converted,
    ) -> Result<(), Gone> {
        let mut next = Ok(Some(first));
        loop {
            let (line, memory) = match next {
                Ok(Some((line, memory))) => (line, Some(memory)),
                Ok(None) => break,
                // The last watcher has ended, and its own line has the reason.
                Err(CallError::Failed(status)) if status.code() == Code::Cancelled => break,
                Err(CallError::Gone) => return Err(Gone),
                Err(CallError::Failed(status)) => (error_line(&status).into_bytes(), None),
            };
            wire.send_line(&line).await?;
            let Some(memory) = memory else { break };
            drop((line, memory));
            next = self.next(&mut answers, wire).await;
        }
        wire.end_stream().await
    }

    /// The next answer, or `None` after the last one.
    async fn next(
        &self,
        answers: &mut Answers,
        wire: &mut impl Exchange,
    ) -> Result<Option<Converted>, CallError> {
        let closed = async {
            wire.closed().await;
            Err(CallError::Gone)
        };
        let next = or(async { self.next_message(answers).await.map_err(CallError::Failed) }, closed).await?;
        let (Some((message, memory)), route) = (next, answers.route) else { return Ok(None) };
        let json = match message.len() <= SHORT_BYTES_MAX {
            true => route.json_of(&message),
            false => self.dispatcher.scope.env().offload(move || route.json_of(&message)).await,
        };
        Ok(Some((json.ok_or_else(|| CallError::Failed(error::mismatch()))?, memory)))
    }

    async fn next_message(&self, answers: &mut Answers) -> Result<Option<(Bytes, Reservation)>, Status> {
        if !answers.fill(PREFIX_BYTES).await? {
            return Ok(None);
        }
        answers.unread.advance(1);
        let length = answers.unread.get_u32() as usize;
        let bytes = length * MEMORY_PER_BYTE;
        let may_force =
            length <= SHORT_BYTES_MAX || (length <= FORCED_BYTES_MAX && !self.budget.is_overdrawn());
        let forced = || may_force.then(|| self.budget.force_reserve(bytes));
        let memory = self.reserve(&answers.caller, bytes).or_else(forced).ok_or_else(|| {
            let text =
                format!("no memory for the JSON of an answer of {length} bytes: read in pages, or use gRPC");
            Status::new(Code::ResourceExhausted, Reason::OutcomeUnknown, text)
        })?;
        answers.unread.reserve(length.saturating_sub(answers.unread.len()));
        if !answers.fill(length).await? {
            return Err(error::mismatch());
        }
        // The rest moves to a new buffer, so that an idle watch does not keep that of its largest message.
        let rest = BytesMut::from(&answers.unread[length..]);
        Ok(Some((std::mem::replace(&mut answers.unread, rest).freeze().slice(..length), memory)))
    }

    /// Reserves memory for a conversion, if it is free.
    fn reserve(&self, caller: &Caller, bytes: usize) -> Option<Reservation> {
        self.budget.try_reserve_spare(bytes).or_else(|| {
            let edge = &self.dispatcher.scope;
            let mut memory = edge.allocation(&edge.memory().answers, &self.budget, caller);
            memory.try_grow(bytes).then(|| self.budget.of_pool(memory))
        })
    }
}

/// Answers with an error, unless the client is gone.
pub(crate) async fn fail(wire: &mut impl Exchange, error: CallError) -> Result<(), Gone> {
    let CallError::Failed(status) = error else { return Err(Gone) };
    let text = &status.error().message;
    let body = json!({ "error": text, "code": status.code() as i32, "message": text });
    let response = Response::json(HttpCode::Other(http_status(status.code())), &body);
    wire.respond(&response, response.body.as_bytes()).await
}

impl Answers {
    /// Reads from the pipe until this many bytes are unread. Returns false if the call has ended before.
    async fn fill(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.unread.len() < bytes {
            let Some(chunk) = self.pipe.read().await? else { return Ok(false) };
            self.unread.extend_from_slice(&chunk);
        }
        Ok(true)
    }
}

/// Checks the head of a request.
fn route_of(request: &Request) -> Result<&'static Route, Status> {
    let (code, text) = match Route::of(&request.path) {
        None => (Code::NotFound, "Not Found"),
        Some(_) if request.method != "POST" => (Code::Unimplemented, "Method Not Allowed: use POST"),
        Some(_) if request.has_origin => {
            (Code::PermissionDenied, "requests of web pages are refused: this one has an Origin")
        }
        Some(route) => return Ok(route),
    };
    Err(Status::new(code, Reason::Unspecified, text))
}

/// The last line of a failed stream. It has the fields of etcd 3.5 and those of later versions.
fn error_line(status: &Status) -> String {
    let (code, text) = (status.code() as i32, &status.error().message);
    let (number, phrase) = http_status(status.code()).split_at(3);
    let (number, phrase) = (number.parse::<u16>().unwrap_or_default(), phrase.trim_start());
    let error = json!({
        "code": code, "message": text, "grpc_code": code, "http_code": number, "http_status": phrase,
    });
    format!("{}\n", json!({ "error": error }))
}

fn http_status(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => "400 Bad Request",
        Code::Unauthenticated => "401 Unauthorized",
        Code::PermissionDenied => "403 Forbidden",
        Code::NotFound => "404 Not Found",
        Code::ResourceExhausted => "429 Too Many Requests",
        Code::Cancelled => "499 Client Closed Request",
        Code::Unknown | Code::Internal => "500 Internal Server Error",
        Code::Unimplemented => "501 Not Implemented",
        Code::Unavailable => "503 Service Unavailable",
        Code::DeadlineExceeded => "504 Gateway Timeout",
    }
}

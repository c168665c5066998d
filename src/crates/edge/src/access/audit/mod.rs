//! The audit log: changes of users, roles, members, keyspaces and alarms, snapshots, and failed logins.
//!
//! ```text
//!     stream::accept ───► Entry ◄─ its request, from `Messages`
//!                           └────◄─ its status, from `Reply`, or the drop of the call ─► limiter ─► line
//! ```
//!
//! Both APIs and the JSON gateway pass these three places, so no handler writes a line itself.
//!
//! Invariants:
//! - An entry ends exactly once. Its line is written or counted before the client gets the status.
//! - A call that timed out or lost its client is not `refused`. It is `unknown` if it may have had an effect,
//!   and otherwise `abandoned`.
//! - Lines suppress only those with the same topic and outcome, from connections to the same keyspace.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use distribkv_base::ids::NodeId;
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;

use super::{Access, Caller};
use crate::grpc::method::{Services, Unary};
use crate::grpc::{Code, Method, RawMessage, Status, etcd_error};

mod limiter;
mod line;
mod request;
mod topic;

pub(crate) use limiter::Limiter;
use line::{Line, Outcome};
use request::Request;
pub(crate) use topic::Topic;

const DEFAULT_KEYSPACE: &str = "etcd";
/// The credential of a change that a node makes by itself.
const BY_NODE: &str = "node";

/// An audited call in progress.
pub(crate) struct Entry {
    limiter: Rc<Limiter>,
    topic: Topic,
    call: String,
    method: Option<Method>,
    /// The keyspace of the connection.
    keyspace: String,
    /// `None`: the node itself.
    caller: Option<Caller>,
    access: Rc<Access>,
    /// Set when the request has arrived. Before that, the call has no effect.
    request: OnceCell<Request>,
    has_ended: Cell<bool>,
}

/// Begins the entries of one keyspace on one core.
pub(crate) struct Auditor<'a, E> {
    pub(crate) env: &'a E,
    pub(crate) limiter: &'a Rc<Limiter>,
    pub(crate) access: &'a Rc<Access>,
    /// The name of a created keyspace.
    pub(crate) keyspace: Option<&'a str>,
}

impl<E: Env> Auditor<'_, E> {
    /// Begins the entry of a gRPC call.
    #[cold]
    pub(crate) fn call(&self, topic: Topic, method: Method, path: &str, caller: &Caller) -> Rc<Entry> {
        // Verifies the token, so that the line names the user even if another check refuses the call first.
        _ = self.access.admit(caller, method);
        let mut entry = self.entry(topic, path.rsplit('/').next().unwrap_or_default(), Some(caller));
        entry.method = Some(method);
        Rc::new(entry)
    }

    /// Logs a request that the gateway refuses before it becomes a call of this gRPC path.
    pub(crate) fn refusal(&self, path: &str, services: Services, caller: &Caller, status: &Status) {
        if let Some(method) = Method::of_path(path, services)
            && let Some(topic) = Topic::of(method)
        {
            self.call(topic, method, path, caller).end(Some(status));
        }
    }

    /// Begins the entry of a login to the status page. `user` is the name that came with a password.
    pub(crate) fn page_login(&self, caller: &Caller, user: Option<&str>) -> Entry {
        let mut entry = self.entry(Topic::Logins, "PageLogin", Some(caller));
        entry.request = user.map(request::named).unwrap_or_default().into();
        entry
    }

    /// Begins the entry of the alarm that this node raises at the quota.
    pub(crate) fn quota_alarm(&self, node: NodeId) -> Entry {
        let mut entry = self.entry(Topic::Alarms, "Alarm", None);
        entry.request = request::named(&node.to_string()).with("ACTIVATE NOSPACE").into();
        entry
    }

    fn entry(&self, topic: Topic, call: &str, caller: Option<&Caller>) -> Entry {
        Entry {
            limiter: self.limiter.handle(self.env),
            topic,
            call: call.to_owned(),
            method: None,
            keyspace: self.keyspace.unwrap_or(DEFAULT_KEYSPACE).to_owned(),
            caller: caller.cloned(),
            access: Rc::clone(self.access),
            request: OnceCell::new(),
            has_ended: Cell::new(false),
        }
    }
}

/// Logs a change of access control that a node has made for `ETCD_ROOT_PASSWORD` or a reset of it.
pub(crate) fn log_own_change(call: &str, name: Option<&str>) {
    let line = Line { call, name, keyspace: DEFAULT_KEYSPACE, credential: BY_NODE, ..Line::default() };
    line.write(Topic::Access, Outcome::Ok);
}

impl Entry {
    pub(crate) fn is_login(&self) -> bool {
        self.topic == Topic::Logins
    }

    #[cold]
    pub(crate) fn set_request(&self, message: &RawMessage) {
        let request = self.method.and_then(|method| Request::of(method, message));
        _ = self.request.set(request.unwrap_or_default());
    }

    /// Writes the line, unless the entry has ended before.
    #[cold]
    pub(crate) fn end(&self, failure: Option<&Status>) {
        if self.has_ended.replace(true) {
            return;
        }
        let outcome = failure.map_or(Outcome::Ok, |status| self.outcome_of(status));
        let is_omitted = match self.topic {
            // Clients with a password also log in while access control is off.
            Topic::Logins => failure.is_none_or(|status| status.code() == Code::FailedPrecondition),
            _ if outcome == Outcome::Ok && self.method == Some(Method::Unary(Unary::ReadLog)) => {
                let user = self.caller.as_ref().and_then(|caller| caller.credential().1);
                !self.limiter.admit_log_reader(user.unwrap_or_default())
            }
            _ => outcome != Outcome::Refused && self.request.get().is_some_and(|request| request.is_routine),
        };
        if !is_omitted && self.limiter.admit(&self.keyspace, self.topic, outcome) {
            self.line(failure).write(self.topic, outcome);
        }
    }

    fn outcome_of(&self, status: &Status) -> Outcome {
        use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
        let has_begun = self.request.get().is_some() && self.topic != Topic::Logins;
        // A part of a snapshot may have been sent.
        let is_open = self.topic == Topic::Snapshots
            || status.error().reason() == Reason::OutcomeUnknown
            || matches!(status.code(), Cancelled | DeadlineExceeded | Internal | Unavailable | Unknown);
        match status.code() {
            _ if has_begun && is_open => Outcome::Unknown,
            Cancelled | DeadlineExceeded => Outcome::Abandoned,
            _ => Outcome::Refused,
        }
    }

    fn line<'a>(&'a self, failure: Option<&'a Status>) -> Line<'a> {
        let request = self.request.get();
        let (credential, user) = self.caller.as_ref().map_or((BY_NODE, None), Caller::credential);
        let mut line = Line {
            call: &self.call,
            keyspace: request.and_then(|request| request.keyspace.as_deref()).unwrap_or(&self.keyspace),
            user,
            credential,
            from: self.caller.as_ref().and_then(|caller| caller.client().address),
            name: request.and_then(|request| request.name.as_deref()),
            detail: request.and_then(|request| request.detail.as_deref()),
            error: failure.map(|status| self.error_of(status)),
        };
        if self.topic == Topic::Logins && line.name.is_some() {
            // An unknown name may be a password in the wrong field.
            line.user = line.name.take().filter(|name| self.access.has_user(name));
            line.credential = "password";
        }
        line
    }

    /// The error for malformed JSON may quote a password.
    fn error_of<'a>(&self, status: &'a Status) -> &'a str {
        let text = status.error().message.as_str();
        let is_unparsed = self.request.get().is_none() && status.code() == Code::InvalidArgument;
        if is_unparsed && !etcd_error::is_of_etcd(status) { "malformed request" } else { text }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.end(Some(&Status::new(Code::Cancelled, Reason::Unspecified, "ended without an answer")));
    }
}

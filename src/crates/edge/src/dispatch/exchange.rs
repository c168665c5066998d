//! One request and its response, as the gateway sees them in either version of HTTP.

use std::time::Duration;

use distribkv_base::sentences::REQUEST_TOO_LARGE;
use distribkv_env::Env;
use futures_lite::future::or;

use crate::access::Caller;
use crate::call::reply::{MEMORY_PATIENCE, RIVALS_CHECK_INTERVAL};
use crate::grpc::{CallError, Code, Method, Status};
use crate::http2::Gone;
use crate::keyspace::Store;
use crate::limits::budget::Reservation;
use crate::scope::Scope;
use crate::web::response::Response;

/// The part of a response that the client has to accept within the stall timeout.
pub(crate) const WRITE_BYTES: usize = 256 << 10;

/// The transport of a request whose head was read. A client that stalls a write counts as gone.
pub(crate) trait Exchange {
    /// Waits until the client has cancelled the request.
    async fn closed(&mut self);

    /// Receives the whole body. The caller limits the time.
    async fn read_body(&mut self, body: &mut BodyBuffer) -> Result<(), CallError>;

    /// Prepares for the call that the request starts. An error refuses it.
    fn begin_call(&mut self, _method: Method, _caller: &Caller) -> Result<(), Status> {
        Ok(())
    }

    /// Sends a complete response: the status and the fields of `head`, and this body.
    async fn respond(&mut self, head: &Response, body: &[u8]) -> Result<(), Gone>;

    /// Starts a response of unknown length.
    async fn begin_stream(&mut self, head: &Response) -> Result<(), Gone>;

    async fn send_line(&mut self, line: &[u8]) -> Result<(), Gone>;

    async fn end_stream(&mut self) -> Result<(), Gone>;
}

/// A body that is being received.
pub(crate) struct BodyBuffer {
    pub(crate) bytes: Vec<u8>,
    pub(crate) bytes_max: usize,
    /// The length so far, if the bytes are not kept.
    pub(crate) discarded: Option<usize>,
    /// Grows with the received bytes.
    pub(crate) reserved: Reservation,
}

impl BodyBuffer {
    /// Refuses further bytes that would exceed the limit.
    pub(crate) fn check(&self, more: usize) -> Result<(), CallError> {
        if more <= self.bytes_max - self.discarded.unwrap_or(self.bytes.len()) {
            return Ok(());
        }
        let text = format!("{REQUEST_TOO_LARGE}: the body exceeds {} bytes", self.bytes_max);
        Err(CallError::Failed(crate::grpc::etcd_error::etcd(Code::ResourceExhausted, &text)))
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), CallError> {
        self.check(bytes.len())?;
        if let Some(discarded) = &mut self.discarded {
            *discarded += bytes.len();
        } else if self.reserved.try_grow(bytes.len()) {
            self.bytes.extend_from_slice(bytes);
        } else {
            return Err(CallError::Failed(Status::too_many_bytes_in_flight()));
        }
        Ok(())
    }
}

/// Runs a write of at most [`WRITE_BYTES`]. `None`: the client has stalled it for too long. As with gRPC, a
/// keyspace gets less time while others wait for the memory of its answers.
pub(crate) async fn unless_stalled<E: Env, S: Store, T>(
    scope: &Scope<E, S>,
    write: impl Future<Output = T>,
) -> Option<T> {
    let displaced = async {
        let Some(tenant) = scope.tenant() else { return std::future::pending().await };
        scope.env().sleep(MEMORY_PATIENCE).await;
        while !scope.memory().answers.is_in_the_way(tenant.id) {
            scope.env().sleep(RIVALS_CHECK_INTERVAL).await;
        }
        None
    };
    or(within(scope.env(), scope.limits().stall_timeout, write), displaced).await
}

/// `None` if the work takes longer than `limit`.
pub(crate) async fn within<T>(env: &impl Env, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let late = async {
        env.sleep(limit).await;
        None
    };
    or(async { Some(work.await) }, late).await
}

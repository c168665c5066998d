//! Failures of the transport that prove that no server has processed a request. It may be sent again.

use std::error::Error;

use tonic::codegen::StdError;
use tonic::{ConnectError, Status};

/// The failure of such a request, or of a call that had to precede it.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
struct Unprocessed(#[source] Status);

/// Makes a failure look like one to connect, which all callers take as "not executed".
pub(crate) fn mark(status: Status) -> StdError {
    ConnectError(Unprocessed(status).into()).into()
}

/// A failure to connect, with this text.
pub(crate) fn unreached(text: impl Into<StdError>) -> Status {
    Status::from_error(ConnectError(text.into()).into())
}

/// Marks the failure of a preceding call if the transport has caused it. A node's status stays as it is.
pub(crate) fn mark_if_lost(status: Status) -> StdError {
    if status.source().is_some() && !is_unreached(&status) { mark(status) } else { status.into() }
}

/// Whether it is a failure to connect, or [marked](mark) as one.
pub(crate) fn is_unreached(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(<dyn Error>::is::<ConnectError>)
}

/// Whether the server has excluded the stream by a GOAWAY, or reset it with REFUSED_STREAM (RFC 9113, 8.7).
///
/// h2 passes a received GOAWAY only to streams above its last id, and to those that have sent no data. The
/// others continue, and get an I/O error if the connection ends. A GOAWAY that h2 itself sends ends all
/// streams, and proves nothing.
pub(crate) fn is_refused(error: &(dyn Error + 'static)) -> bool {
    causes(error).find_map(<dyn Error>::downcast_ref::<h2::Error>).is_some_and(|error| {
        error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

/// The text of a failure to connect. Only the innermost cause has the reason of a GOAWAY or a TLS alert.
pub(crate) fn detail_of(status: &Status) -> String {
    let marked = causes(status).find_map(<dyn Error>::downcast_ref::<Unprocessed>);
    match marked.filter(|it| !is_unreached(&it.0)).and_then(|it| causes(it.0.source()?).last()) {
        Some(cause) => format!("{}: {cause}", status.message()),
        None => status.message().to_owned(),
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

//! Classifies the errors of `object_store`. It keeps the status and the body of an answer in private types,
//! so this module has to read their text. No other module does.

use std::error::Error;

use object_store::client::{HttpError, HttpErrorKind};

use super::listing::element;
use crate::backend::FaultKind;

/// Errors that pass, whatever their status is. The clock of a host is often wrong just after its boot. STS
/// reports `InvalidIdentityToken` also if it cannot fetch the keys of the identity provider.
const TRANSIENT_CODES: [&str; 12] = [
    "BadDigest",
    "IDPCommunicationError",
    "IncompleteBody",
    "InternalError",
    "InvalidIdentityToken",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
];
const REFUSALS: [&str; 3] = ["NoSuchBucket", "AuthorizationHeaderMalformed", "configured region"];
const REMEDIES: [(&str, &str); 3] = [
    ("RequestTimeTooSkewed", "check the clock of this host"),
    ("UnknownIssuer", "name the server's CA in AWS_CA_BUNDLE"),
    ("InvalidContentType", "a server without TLS needs http:// in AWS_ENDPOINT_URL"),
];

/// A failure of the network is transient if the server has answered an earlier request.
pub(super) fn kind_of(error: &object_store::Error, has_answered: bool) -> FaultKind {
    let text = error.to_string();
    let mut causes = std::iter::successors(error.source(), |&it| it.source());
    let is_of_network = causes
        .find_map(|it| it.downcast_ref::<HttpError>())
        .is_some_and(|it| it.kind() != HttpErrorKind::InvalidRequest);
    match status_in(&text).and_then(|it| it.get(..3)?.parse::<u16>().ok()) {
        _ if element(&text, "Code").is_some_and(is_transient) => FaultKind::Transient,
        _ if REFUSALS.iter().any(|it| text.contains(it)) => FaultKind::Refused,
        Some(401 | 403) => FaultKind::Refused,
        // The status alone could come from the source of the credentials.
        _ if matches!(error, object_store::Error::NotFound { .. }) => FaultKind::Missing,
        Some(408 | 429 | 500 | 502..) => FaultKind::Transient,
        None if is_of_network && has_answered => FaultKind::Transient,
        None if is_of_network => FaultKind::Unreachable,
        _ => FaultKind::Other,
    }
}

/// Whether the server has answered the request for a range with the whole object.
pub(super) fn is_range_ignored(error: &object_store::Error) -> bool {
    error.to_string().contains("non-partial response")
}

/// Whether the request for the credentials of the instance has failed.
pub(super) fn is_of_metadata_service(error: &object_store::Error) -> bool {
    error.to_string().contains("/latest/")
}

/// The body of a refusal may repeat the signed request with its token, so only its code and message are kept.
pub(super) fn cause_of(error: &object_store::Error) -> String {
    let text = error.to_string();
    match (element(&text, "Code"), status_in(&text)) {
        (Some(code), _) => format!("{code}: {}", element(&text, "Message").unwrap_or_default()),
        (None, Some(status)) => format!("the server answered {status}"),
        (None, None) => without_retries(&text, root_of(error)),
    }
}

/// Whether a text includes the [`cause_of`] a denied request.
pub(crate) fn is_access_denied(text: &str) -> bool {
    text.contains("AccessDenied") || text.contains("403 Forbidden")
}

pub(super) fn remedy_for(cause: &str) -> Option<&'static str> {
    REMEDIES.iter().find(|(name, _)| cause.contains(name)).map(|(_, remedy)| *remedy)
}

/// STS and KMS have several codes for their rate limits, such as `KMS.ThrottlingException`.
fn is_transient(code: &str) -> bool {
    TRANSIENT_CODES.contains(&code) || code.contains("Throttl")
}

/// The innermost cause of an error.
fn root_of(error: &object_store::Error) -> &(dyn Error + 'static) {
    let mut root: &(dyn Error + 'static) = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root
}

/// The server and the failure, which stay the same from one attempt to the next.
fn without_retries(text: &str, root: &dyn Error) -> String {
    match text.split_once("://").and_then(|(_, rest)| rest.split(['/', ' ']).next()) {
        Some(server) => format!("{}: {root}", server.rsplit('@').next().unwrap_or_default()),
        None => root.to_string(),
    }
}

/// The status in the text of an error, such as `403 Forbidden`. The library exports no type that has it.
fn status_in(text: &str) -> Option<&str> {
    text.split_once("status code: ")?.1.split(':').next()
}

//! Decides whether SESSION_EXPIRED proves that no write of the session can follow those of the next one.
//!
//! A session id works only for its user, and only until access control is switched. Any other request gets
//! that answer too. So it is a proof only if the cluster has [`FEATURE`], and the user is the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distribkv_base::ids::SessionId;
use tokio::time::{Instant, timeout};

use crate::error::Reason;
use crate::login::UserChannel;
use crate::message::{AttemptId, Event, Request};
use crate::operation::Payload;
use crate::rpc::{self, End, Ended};
use crate::security::Security;
use crate::wire::v1;
use crate::wire::v1::cluster_client::ClusterClient;

const FEATURE: &str = "ordered-session-ends";

/// The circumstances of an Open or a KeepAlive.
#[derive(Clone, Copy, Default)]
pub(crate) struct Evidence {
    /// The session of a KeepAlive.
    pub(crate) session: Option<SessionId>,
    pub(crate) has_token: bool,
    has_feature: bool,
}

impl Evidence {
    pub(crate) fn proves_end(self, was_opened_with_token: bool, security: &Security) -> bool {
        let is_same_user = match &security.tls {
            Some(Ok(tls)) if tls.has_certificate() => {
                self.has_token == was_opened_with_token && (self.has_token || !tls.was_renamed())
            }
            // A request without a token passes only while access control is off.
            _ => true,
        };
        self.has_feature && is_same_user
    }
}

/// Sends an Open or a KeepAlive. After a report of the session's end, it asks for the cluster's features.
pub(crate) async fn attempt(
    channel: UserChannel,
    attempt: AttemptId,
    request: Request<Payload>,
    limit: Duration,
) -> Ended {
    let session = if let Request::KeepAlive { session, .. } = request { Some(session) } else { None };
    let (began, has_token) = (Instant::now(), Arc::new(AtomicBool::new(false)));
    let ended = rpc::attempt(channel.reporting_token(Arc::clone(&has_token)), attempt, request, limit).await;
    let mut has_feature = false;
    if let End::Event(Event::Refused { refusal, .. }) = &ended.end
        && refusal.reason == Reason::SessionExpired
    {
        // The refusal has to reach the policy in time, even without this answer.
        has_feature = reports_feature(channel, limit.saturating_sub(began.elapsed()) / 2).await;
    }
    let has_token = has_token.load(Ordering::Relaxed);
    Ended { evidence: Evidence { session, has_token, has_feature }, ..ended }
}

async fn reports_feature(channel: UserChannel, limit: Duration) -> bool {
    let mut cluster = ClusterClient::new(channel);
    let answer = timeout(limit, cluster.features(rpc::with_deadline(v1::FeaturesRequest {}, limit))).await;
    matches!(answer, Ok(Ok(features)) if features.get_ref().enabled.iter().any(|name| name == FEATURE))
}

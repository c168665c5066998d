//! The control connection to the cluster. It requests the routing table, and once the server's name and
//! version.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::Security;
use distribkv_client::identify::{Ask, Status};
use distribkv_client::tls::REQUIRED_HEADER;
use distribkv_client::wire::etcdserverpb::{RangeRequest, RangeResponse};
use distribkv_client::wire::v1::{ShardsResponse, StatusResponse};
use h2::client::{ResponseFuture, SendRequest};
use http::{Request, header};
use prost::Message as _;

use crate::args::{RouteTo, Settings, Target};
use crate::protocol::etcd;
use crate::protocol::login::{Login, Tokens};
use crate::protocol::protobuf::{PREFIX_BYTES, write_prefix};
use crate::protocol::routing::{Routing, RoutingError};
use crate::protocol::status::{self, ErrorKind, Failure};
use crate::protocol::transport;

/// Time limit for one attempt, including the connection.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(2);
/// Rounds over all endpoints before the cluster counts as unreachable.
const ROUNDS_MAX: usize = 10;
/// Pause between these rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// Largest accepted response.
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Returns the routing table.
const SHARDS: &str = "/distribkv.v1.Cluster/Shards";
/// Returns version and profile of a distribKV node.
const STATUS: &str = "/distribkv.v1.Cluster/Status";
/// Returns the version of an etcd node.
const ETCD_STATUS: &str = "/etcdserverpb.Maintenance/Status";
const PERMISSION_DENIED: u16 = 7;

/// Client of the control connection.
pub struct Control {
    /// Addresses to try in turn: first the given endpoints, then the nodes of the routing table.
    addresses: Vec<String>,
    endpoints: usize,
    route: RouteTo,
    security: Security,
    login: Login,
    turn: usize,
    session: Option<Session>,
}

/// An open control connection.
pub struct Session {
    sender: SendRequest<Bytes>,
    /// Scheme and address.
    origin: String,
    tokens: Tokens,
}

impl Ask for Session {
    async fn ask<M: prost::Message + Default + 'static>(&mut self, path: &'static str) -> Result<M, Status> {
        let mut anonymous = Self {
            sender: self.sender.clone(),
            origin: self.origin.clone(),
            tokens: Login::default().tokens(),
        };
        match query(&mut anonymous, path).await {
            Ok(answer) => M::decode(&answer[..]).map_err(|error| Status::internal(error.to_string())),
            Err(ControlError::Refused(Failure { kind: ErrorKind::Status { code, .. }, .. })) => {
                Err(Status::new(i32::from(code).into(), path))
            }
            Err(error) => Err(Status::from_error(error.into())),
        }
    }
}

/// What the server reports about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// Name of the program.
    pub name: &'static str,
    pub version: String,
    /// Name of its configuration profile, if it reports one.
    pub profile: Option<String>,
}

/// Why a control request failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The address refused the connection or did not respond in time.
    #[error(transparent)]
    Unreachable(std::io::Error),
    /// The connection broke, or the server does not speak HTTP/2.
    #[error(transparent)]
    Http2(h2::Error),
    /// The address is invalid.
    #[error(transparent)]
    Address(http::Error),
    /// The server returned an error.
    #[error("{}", .0.kind)]
    Refused(Failure),
    /// The server does not accept plain text.
    #[error("the node requires TLS; use https:// and --cacert")]
    TlsRequired,
    /// The routing table is invalid.
    #[error(transparent)]
    Table(RoutingError),
}

impl Control {
    /// A client of the endpoints. Unless calls go to [`RouteTo::Any`], it also uses the advertised nodes.
    pub fn new(settings: &Settings) -> Self {
        let (endpoints, route, security) = (&settings.endpoints, settings.route, settings.security.clone());
        assert!(!endpoints.is_empty(), "the command line asks for an endpoint");
        Self {
            addresses: endpoints.to_vec(),
            endpoints: endpoints.len(),
            route,
            security,
            login: settings.login.clone(),
            turn: 0,
            session: None,
        }
    }

    /// Requests the initial routing table; tries every endpoint several times.
    pub async fn first_routing(&mut self) -> Result<Routing, ControlError> {
        self.login.members.forget();
        let mut attempt = 1;
        loop {
            match self.routing().await {
                Ok(routing) => return Ok(routing),
                Err(error) if attempt == ROUNDS_MAX * self.endpoints => return Err(error),
                Err(_) => {}
            }
            if attempt % self.endpoints == 0 {
                tokio::time::sleep(ROUND_PAUSE).await;
            }
            attempt += 1;
        }
    }

    /// Checks that any endpoint accepts connections; tries each several times.
    pub async fn reach(&mut self) -> Result<(), ControlError> {
        let mut attempt = 1;
        loop {
            let address = &self.addresses[attempt % self.endpoints];
            let connecting = transport::connect(address, &self.security);
            match limited(async { connecting.await.map_err(ControlError::Unreachable) }).await {
                Ok(_) => return self.check_plain_text(address).await,
                // Each endpoint is down or lacks the keyspace.
                Err(ControlError::Unreachable(error))
                    if error.kind() == std::io::ErrorKind::NotFound && attempt >= self.endpoints =>
                {
                    return Err(ControlError::Unreachable(error));
                }
                Err(error) if attempt == ROUNDS_MAX * self.endpoints => return Err(error),
                Err(_) => {}
            }
            if attempt % self.endpoints == 0 {
                tokio::time::sleep(ROUND_PAUSE).await;
            }
            attempt += 1;
        }
    }

    /// Fails if the node requires TLS, which it reports only in the answer to a call.
    async fn check_plain_text(&self, address: &str) -> Result<(), ControlError> {
        let probe = async { query(&mut dial(address, &self.security, &self.login).await?, STATUS).await };
        let is_refused =
            !self.security.has_tls() && matches!(limited(probe).await, Err(ControlError::TlsRequired));
        if is_refused { Err(ControlError::TlsRequired) } else { Ok(()) }
    }

    /// What the first endpoint that responds reports about itself.
    pub async fn server_info(&self, target: Target) -> Option<ServerInfo> {
        for address in &self.addresses[..self.endpoints] {
            let response = limited(async {
                let mut session = dial(address, &self.security, &self.login).await?;
                match target {
                    Target::Kv | Target::Pipeline | Target::Batch | Target::Clerk | Target::Health => {
                        Ok(distribkv_info(&query(&mut session, STATUS).await?))
                    }
                    // Through the etcd API, distribKV reports a version of etcd.
                    Target::Etcd => match query(&mut session, STATUS).await {
                        Ok(status) => Ok(distribkv_info(&status)),
                        // The connection of a created keyspace refuses the native API.
                        Err(ControlError::Refused(Failure {
                            kind: ErrorKind::Status { code: PERMISSION_DENIED, .. },
                            ..
                        })) => Ok(Some(ServerInfo {
                            name: "distribKV",
                            version: "keyspace".into(),
                            profile: None,
                        })),
                        Err(_) => Ok(etcd_info(&query(&mut session, ETCD_STATUS).await?)),
                    },
                }
            });
            if let Ok(Some(server_info)) = response.await {
                return Some(server_info);
            }
        }
        None
    }

    /// Requests the routing table from the same node as before, or from the next one after a failure. For
    /// [`RouteTo::Any`] the endpoints replace the nodes of the table.
    pub async fn routing(&mut self) -> Result<Routing, ControlError> {
        let session = self.session.take();
        let address = self.addresses[self.turn % self.addresses.len()].clone();
        let response = limited(async {
            let mut session = match session {
                Some(session) => session,
                None => dial(&address, &self.security, &self.login).await?,
            };
            let answer = query(&mut session, SHARDS).await?;
            let endpoints = &self.addresses[..self.endpoints];
            if self.route != RouteTo::Any && endpoints.contains(&address) {
                let learning = self.login.members.learn(endpoints, &self.security, &address, &mut session);
                learning.await.map_err(ControlError::Unreachable)?;
            }
            let response = ShardsResponse::decode(&answer[..]);
            Ok((session, response.map_err(|_| refused(ErrorKind::Malformed))?))
        })
        .await;
        let result = response.and_then(|(session, response)| {
            let routing = Routing::of_response(&response).map_err(ControlError::Table)?;
            Ok((session, routing))
        });
        match result {
            Ok((session, routing)) => {
                self.session = Some(session);
                self.addresses.truncate(self.endpoints);
                if self.route == RouteTo::Any {
                    // The advertised addresses may be unreachable, for example behind a port forward.
                    return Ok(routing.through(&self.addresses));
                }
                let advertised = routing.nodes.iter().map(|node| node.address.clone());
                self.addresses.extend(advertised.filter(|address| !address.is_empty()));
                Ok(routing)
            }
            Err(error) => {
                self.turn += 1;
                Err(error)
            }
        }
    }
}

/// Applies the time limit of an attempt.
pub async fn limited<T>(attempt: impl Future<Output = Result<T, ControlError>>) -> Result<T, ControlError> {
    let too_late = || Err(ControlError::Unreachable(std::io::ErrorKind::TimedOut.into()));
    tokio::time::timeout(ATTEMPT_TIME_MAX, attempt).await.unwrap_or_else(|_| too_late())
}

/// Connects and performs the HTTP/2 handshake. The `h2` crate is fast enough here, for one call a second.
pub async fn dial(address: &str, security: &Security, login: &Login) -> Result<Session, ControlError> {
    let stream = transport::connect(address, security).await.map_err(ControlError::Unreachable)?;
    let (sender, driver) = h2_settings().handshake(stream).await.map_err(ControlError::Http2)?;
    // The driver ends with the last handle to the session. Errors also reach the current call.
    tokio::spawn(async move { drop(driver.await) });
    let scheme = if security.has_tls() { "https" } else { "http" };
    let mut session = Session { sender, tokens: login.tokens(), origin: format!("{scheme}://{address}") };
    security.confirm_keyspace(&mut session).await.map_err(ControlError::Unreachable)?;
    login.members.check(address, &mut session).await.map_err(ControlError::Unreachable)?;
    Ok(session)
}

/// The default window of 64 KiB for a whole connection would throttle watchers.
fn h2_settings() -> h2::client::Builder {
    let mut settings = h2::client::Builder::new();
    settings.initial_window_size(256 << 10).initial_connection_window_size(4 << 20);
    settings
}

/// The newest revision that an etcd node has applied.
pub async fn etcd_revision(session: &mut Session) -> Result<i64, ControlError> {
    let request = RangeRequest { key: "key-".into(), serializable: true, ..Default::default() };
    let answer = call(session, "/etcdserverpb.KV/Range", framed(&request)).await?;
    let response = RangeResponse::decode(&answer[..]).map_err(|_| refused(ErrorKind::Malformed))?;
    Ok(response.header.unwrap_or_default().revision)
}

/// Encodes a request with its prefix.
pub fn framed(request: &impl prost::Message) -> Bytes {
    let mut message = Vec::new();
    write_prefix(request.encoded_len(), &mut message);
    message.extend(request.encode_to_vec());
    message.into()
}

/// Decodes the status of a distribKV node.
fn distribkv_info(answer: &[u8]) -> Option<ServerInfo> {
    let status = StatusResponse::decode(answer).ok()?;
    let profile = Some(status.profile).filter(|profile| !profile.is_empty());
    Some(ServerInfo { name: "distribKV", version: status.version, profile })
}

/// Decodes the status of an etcd node.
fn etcd_info(answer: &[u8]) -> Option<ServerInfo> {
    Some(ServerInfo { name: "etcd", version: etcd::version_of(answer)?, profile: None })
}

fn refused(kind: ErrorKind) -> ControlError {
    ControlError::Refused(Failure::of(kind))
}

/// Calls a method with an empty request. Returns the response without its prefix.
async fn query(session: &mut Session, path: &str) -> Result<Vec<u8>, ControlError> {
    call(session, path, Bytes::from_static(&[0; PREFIX_BYTES])).await
}

/// Calls a method with a request that includes its prefix. Returns the response without its prefix.
pub async fn call(session: &mut Session, path: &str, message: Bytes) -> Result<Vec<u8>, ControlError> {
    let (response, mut stream) = open(session, path).await?;
    stream.send_data(message, true).map_err(ControlError::Http2)?;
    answer(response.await.map_err(ControlError::Http2)?).await
}

/// Starts a call, without a request yet.
pub async fn open(
    session: &Session,
    path: &str,
) -> Result<(ResponseFuture, h2::SendStream<Bytes>), ControlError> {
    let mut sender = session.sender.clone().ready().await.map_err(ControlError::Http2)?;
    let mut request = Request::post(format!("{}{path}", session.origin));
    if let Some(token) = session.tokens.borrow().as_deref() {
        request = request.header("token", token);
    }
    let request = request
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(())
        .map_err(ControlError::Address)?;
    sender.send_request(request, false).map_err(ControlError::Http2)
}

/// Reads the complete response.
async fn answer(response: http::Response<h2::RecvStream>) -> Result<Vec<u8>, ControlError> {
    if !response.status().is_success() {
        return Err(refused(ErrorKind::Http(response.status().as_u16())));
    }
    let (head, mut body) = response.into_parts();
    if head.headers.contains_key(REQUIRED_HEADER) {
        return Err(ControlError::TlsRequired);
    }
    if body.is_end_stream() {
        status::of_trailers(&head.headers).map_err(ControlError::Refused)?;
        return Err(refused(ErrorKind::Malformed));
    }
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(ControlError::Http2)?;
        if bytes.len() + data.len() > ANSWER_BYTES_MAX {
            return Err(refused(ErrorKind::Malformed));
        }
        bytes.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len()).map_err(ControlError::Http2)?;
    }
    let trailers = body.trailers().await.map_err(ControlError::Http2)?.unwrap_or_default();
    status::of_trailers(&trailers).map_err(ControlError::Refused)?;
    if bytes.len() < PREFIX_BYTES {
        return Err(refused(ErrorKind::Malformed));
    }
    Ok(bytes.split_off(PREFIX_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_info_is_decoded() {
        let status = StatusResponse { version: "1.2".into(), profile: "dev".into(), ..Default::default() };
        let server_info = distribkv_info(&status.encode_to_vec()).expect("a status");
        assert_eq!((server_info.version.as_str(), server_info.profile.as_deref()), ("1.2", Some("dev")));
        let older = StatusResponse { profile: String::new(), ..status };
        assert_eq!(distribkv_info(&older.encode_to_vec()).and_then(|info| info.profile), None);
        assert_eq!(etcd_info(b"\x12\x053.5.1").map(|info| info.version).as_deref(), Some("3.5.1"));
        assert_eq!((distribkv_info(b"\xff"), etcd_info(b"")), (None, None));
    }
}

//! Users for a cluster, and calls of any method with any token.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use distribkv::client::Credentials;
use prost::Message;
use tokio::sync::mpsc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::processes::{Cluster, Node, WAIT_MAX};

pub const GET: &str = "/distribkv.v1.KV/Get";
pub const RANGE: &str = "/etcdserverpb.KV/Range";

/// Runs commands as root. They must succeed.
pub async fn as_root(cluster: &Cluster, lines: &[&str]) {
    for line in lines {
        let exit = cluster.kvctl(&format!("--user root:root-secret {line}")).await;
        assert_eq!(exit.code, Some(0), "{line}: {}", exit.output);
    }
}

/// Adds `root`, and `app`, who may read and write the keys under `app/`.
pub async fn add_users(cluster: &Cluster) {
    as_root(cluster, &["user add root:root-secret", "user add app:app-secret", "role add app"]).await;
    as_root(cluster, &["role grant-permission app readwrite app/ --prefix", "user grant-role app app"]).await;
}

/// The token of a user whose password is `NAME-secret`.
pub async fn token_of(node: &Node, user: &str) -> String {
    let token = Credentials::new(user, format!("{user}-secret")).log_in(node.channel()).await;
    token.expect("the password is right").expect("access control is on")
}

/// An open call.
pub struct Stream {
    requests: Option<mpsc::UnboundedSender<Vec<u8>>>,
    pub answers: Streaming<Bytes>,
}

impl Stream {
    /// Starts a call with its first message. An empty token is not sent.
    pub async fn open(node: &Node, token: &str, path: &str, first: Vec<u8>) -> Result<Self, Status> {
        Self::open_on(node.channel(), WAIT_MAX, token, path, first).await
    }

    pub async fn open_on(
        channel: Channel,
        timeout: Duration,
        token: &str,
        path: &str,
        first: Vec<u8>,
    ) -> Result<Self, Status> {
        let (requests, mut queue) = mpsc::unbounded_channel();
        requests.send(first).expect("the queue is open");
        let has_more = ["/Pipeline", ".Watch/Watch", "/LeaseKeepAlive"].iter().any(|end| path.ends_with(end));
        let requests = has_more.then_some(requests);
        let mut request =
            Request::new(futures_lite::stream::poll_fn(move |context| queue.poll_recv(context)));
        request.set_timeout(timeout);
        if !token.is_empty() {
            request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
        }
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.expect("a lazy channel is ready");
        let answers = grpc.streaming(request, path.parse().expect("a valid path"), Raw).await?.into_inner();
        Ok(Self { requests, answers })
    }

    pub fn send(&self, message: Vec<u8>) {
        self.requests
            .as_ref()
            .expect("the method has many requests")
            .send(message)
            .expect("the call is open");
    }

    pub async fn next<M: Message + Default>(&mut self) -> Result<M, Status> {
        Ok(M::decode(self.answers.message().await?.expect("another answer follows")).expect("a valid answer"))
    }
}

/// The status of a call up to its first answer.
pub async fn code_of(node: &Node, token: &str, path: &str, request: &impl Message) -> Code {
    let answer = async { Stream::open(node, token, path, request.encode_to_vec()).await?.next::<()>().await };
    answer.await.map_or_else(|status| status.code(), |()| Code::Ok)
}

/// The status of a call without a token, whose headers are sent before `pause`, and its empty message after.
pub async fn code_after(node: &Node, path: &str, pause: impl Future<Output = ()>) -> Code {
    code_of_late_message(node.channel(), path, Vec::new(), pause).await
}

/// The same with any message and connection.
pub async fn code_of_late_message(
    channel: Channel,
    path: &str,
    message: Vec<u8>,
    pause: impl Future<Output = ()>,
) -> Code {
    let (requests, mut queue) = mpsc::unbounded_channel::<Vec<u8>>();
    let mut request = Request::new(futures_lite::stream::poll_fn(move |context| queue.poll_recv(context)));
    request.set_timeout(WAIT_MAX);
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("a lazy channel is ready");
    let call = grpc.client_streaming(request, path.parse().expect("a valid path"), Raw);
    let (answer, ()) = tokio::join!(call, async move {
        pause.await;
        // Fails if the node has refused the headers already.
        let _ = requests.send(message);
        drop(requests);
    });
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Passes encoded messages through.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}

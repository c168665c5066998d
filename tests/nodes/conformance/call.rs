//! A gRPC call of any method, unary or streaming, with its messages as JSON.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::schema::Method;
use crate::processes::WAIT_MAX;

/// A call in progress. Dropping it cancels the call.
pub struct Call {
    method: &'static Method,
    requests: Option<UnboundedSender<Vec<u8>>>,
    answers: UnboundedReceiver<Value>,
    task: JoinHandle<()>,
}

impl Call {
    pub fn open(channel: &Channel, method: &str, metadata: MetadataMap) -> Self {
        let method = Method::named(method);
        let (requests, mut queue) = unbounded_channel();
        let (received, answers) = unbounded_channel();
        let mut request =
            Request::new(futures_lite::stream::poll_fn(move |context| queue.poll_recv(context)));
        *request.metadata_mut() = metadata;
        let mut client = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let task = tokio::spawn(async move {
            let exchange = async {
                client.ready().await.expect("a lazy channel becomes ready");
                let path = method.path.parse().expect("a path");
                let mut stream = client.streaming(request, path, JsonCodec(method)).await?.into_inner();
                while let Some(answer) = stream.message().await? {
                    let _ = received.send(answer);
                }
                Ok::<(), Status>(())
            };
            if let Err(status) = exchange.await {
                let _ =
                    received.send(json!({"code": format!("{:?}", status.code()), "text": status.message()}));
            }
        });
        Self { method, requests: Some(requests), answers, task }
    }

    pub fn send(&mut self, request: Value) {
        let request = self.method.encode_request(&request);
        // If the call has failed, `receive` returns its status.
        let _ = self.requests.as_ref().expect("the method takes another request").send(request);
        if !self.method.streams_requests {
            self.requests = None;
        }
    }

    /// The next message, or an error as `{"code", "text"}`. `None` at the end, or after the timeout.
    pub async fn receive(&mut self, timeout: Duration) -> Option<Value> {
        tokio::time::timeout(timeout, self.answers.recv()).await.ok().flatten()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Sends one request and returns its answer.
pub async fn ask(channel: &Channel, method: &str, request: Value) -> Value {
    let mut call = Call::open(channel, method, MetadataMap::new());
    call.send(request);
    let answer = call.receive(WAIT_MAX).await.unwrap_or_else(|| panic!("no answer to {method}"));
    // Ends the call in order: servers limit the rate of cancelled streams.
    call.requests = None;
    assert_eq!(call.receive(WAIT_MAX).await, None, "a second answer to {method}");
    answer
}

/// Requests arrive encoded, so that an invalid one fails the test and not a background task.
#[derive(Clone, Copy)]
struct JsonCodec(&'static Method);

impl Codec for JsonCodec {
    type Encode = Vec<u8>;
    type Decode = Value;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for JsonCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, request: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&request);
        Ok(())
    }
}

impl Decoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Value>, Status> {
        Ok(Some(self.0.decode_response(&bytes.copy_to_bytes(bytes.remaining()))))
    }
}

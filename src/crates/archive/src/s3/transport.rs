//! The HTTP client below `object_store`. A request may take any time while bytes move in either direction.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future;
use http::StatusCode;
use http::header::CONTENT_RANGE;
use http_body::{Body, Frame};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::Notify;
use tokio::time::{Sleep, sleep, timeout};

use super::listing::without_foreign_keys;

/// The unit in which the progress of an upload is observed.
const SLICE_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: HttpClient,
    silence_max: Duration,
    has_answered: Arc<AtomicBool>,
}

impl Transport {
    pub(super) fn new(options: &ClientOptions, silence_max: Duration) -> object_store::Result<Self> {
        Ok(Self { client: ReqwestConnector {}.connect(options)?, silence_max, has_answered: Arc::default() })
    }

    pub(super) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sent = Arc::new(Notify::new());
        // Only these bodies are long, and have the header that a body in slices needs.
        if request.method() == http::Method::PUT {
            *request.body_mut() = sliced(request.body().clone(), &sent).await?;
        }
        let silence = async {
            while timeout(self.silence_max, sent.notified()).await.is_ok() {}
            Err(silent_for(self.silence_max))
        };
        let response = future::or(self.client.execute(request), silence).await?;
        self.has_answered.store(true, Ordering::Relaxed);
        let silence_max = self.silence_max;
        Ok(response.map(|body| HttpResponseBody::new(TimedBody { body, silence_max, timer: None })))
    }
}

/// All clients of a bucket share the connections.
impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|it| it.contains("list-type=2"));
        let (mut head, mut body) = self.send(request).await?.into_parts();
        if head.status == StatusCode::OK && is_listing {
            let page = without_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?));
            body = page.map_err(|it| HttpError::new_boxed(HttpErrorKind::InvalidRequest, it.into()))?.into();
        } else if head.status == StatusCode::OK && head.headers.contains_key(CONTENT_RANGE) {
            // `rclone serve s3` sends the right range with the wrong status.
            head.status = StatusCode::PARTIAL_CONTENT;
        }
        Ok(HttpResponse::from_parts(head, body))
    }
}

/// A part of a request's body. The connection drops it when it is written, which shows progress.
struct Slice {
    bytes: Bytes,
    sent: Arc<Notify>,
}

impl AsRef<[u8]> for Slice {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Slice {
    fn drop(&mut self) {
        self.sent.notify_one();
    }
}

async fn sliced(body: HttpRequestBody, sent: &Arc<Notify>) -> Result<HttpRequestBody, HttpError> {
    let mut body = pin!(body);
    let mut slices = Vec::new();
    while let Some(frame) = future::poll_fn(|context| body.as_mut().poll_frame(context)).await {
        let bytes = frame?.into_data().unwrap_or_default();
        for chunk in bytes.chunks(SLICE_BYTES) {
            slices.push(Bytes::from_owner(Slice { bytes: bytes.slice_ref(chunk), sent: Arc::clone(sent) }));
        }
    }
    Ok(PutPayload::from_iter(slices).into())
}

struct TimedBody {
    body: HttpResponseBody,
    silence_max: Duration,
    /// Runs only while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Body for TimedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.timer = None;
            return Poll::Ready(frame);
        }
        let silence_max = self.silence_max;
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(silence_max))).as_mut().poll(context));
        Poll::Ready(Some(Err(silent_for(silence_max))))
    }
}

fn silent_for(time: Duration) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Timeout, format!("timed out after {time:?} of silence").into())
}

//! The HTTP client below `object_store`. A request may take any time while bytes move in either direction.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future;
use http::StatusCode;
use http::header::CONTENT_RANGE;
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use tokio::sync::Notify;
use tokio::time::{Sleep, sleep, timeout};

use super::listing::without_foreign_keys;

/// The unit in which the progress of an upload is observed.
const SLICE_BYTES: usize = 64 << 10;
/// Sockets and proxies may still hold this many slices when the last one is written. Each may take a second.
const BUFFERED_SLICES_MAX: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: reqwest::Client,
    silence_max: Duration,
    has_answered: Arc<AtomicBool>,
}

impl Transport {
    pub(super) fn new(client: reqwest::Client, silence_max: Duration) -> Self {
        Self { client, silence_max, has_answered: Arc::default() }
    }

    pub(super) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sent = Arc::new(Notify::new());
        let buffered = BUFFERED_SLICES_MAX.min(request.body().content_length() / SLICE_BYTES);
        let request = request.map(|rest| match rest.as_bytes() {
            // A short body stays whole, so that it can follow a redirect.
            Some(bytes) => reqwest::Body::from(bytes.clone()),
            None => reqwest::Body::wrap(SlicedBody { current: Bytes::new(), rest, sent: Arc::clone(&sent) }),
        });
        let answer = self.client.execute(request.try_into().map_err(error_of)?);
        let silence = async {
            while timeout(self.silence_max, sent.notified()).await.is_ok() {}
            // The connection drops the body after its last slice.
            if Arc::strong_count(&sent) == 1 {
                sleep(Duration::from_secs(buffered as u64)).await;
            }
            Err(silent_for(self.silence_max))
        };
        let response = future::or(async { answer.await.map_err(error_of) }, silence).await?;
        let response = http::Response::<reqwest::Body>::from(response);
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

/// The connection takes the next slice when it has written earlier ones, which shows its progress.
struct SlicedBody {
    current: Bytes,
    rest: HttpRequestBody,
    sent: Arc<Notify>,
}

impl Body for SlicedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        self.sent.notify_one();
        while self.current.is_empty() {
            match ready!(Pin::new(&mut self.rest).poll_frame(context)) {
                Some(Ok(frame)) => self.current = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let length = self.current.len().min(SLICE_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.current.split_to(length)))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.current.len() as u64 + self.rest.size_hint().lower())
    }
}

struct TimedBody {
    body: reqwest::Body,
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
            return Poll::Ready(frame.map(|it| it.map_err(error_of)));
        }
        let silence_max = self.silence_max;
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(silence_max))).as_mut().poll(context));
        Poll::Ready(Some(Err(silent_for(silence_max))))
    }
}

fn error_of(error: reqwest::Error) -> HttpError {
    let kind = if error.is_builder() { HttpErrorKind::InvalidRequest } else { HttpErrorKind::Unknown };
    HttpError::new(kind, error.without_url())
}

fn silent_for(time: Duration) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Timeout, format!("timed out after {time:?} of silence").into())
}

//! Measures the links of a core: their bytes, failures and round-trip times.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_edge::connection::transport::TcpIo;
use distribkv_env::metrics::{Histogram, Metric, Readings};
use distribkv_env::os::net::round_trip_time;
use distribkv_env::{Env, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The shortest time between two samples of a link's round-trip time.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The counters of the links with one node.
#[derive(Default)]
pub(super) struct Traffic {
    sent_bytes: Cell<u64>,
    received_bytes: Cell<u64>,
    failures: Cell<u64>,
    round_trips: RefCell<Histogram>,
}

impl Traffic {
    /// Counts a link that was lost or could not be opened.
    pub(super) fn fail(&self) {
        self.failures.update(|count| count + 1);
    }

    pub(super) fn measure(&self, peer: NodeId, readings: &mut Readings) {
        // etcd prints member ids in hexadecimal.
        let id = format!("{:x}", peer.0);
        readings.add(Metric::EtcdPeerSentBytes, &[&id], self.sent_bytes.get());
        readings.add(Metric::EtcdPeerReceivedBytes, &[&id], self.received_bytes.get());
        readings.add(Metric::EtcdPeerFailures, &[&id], self.failures.get());
        readings.add_histogram(Metric::EtcdPeerRoundTripSeconds, &[&id], &self.round_trips.borrow());
    }
}

/// The counters of a link. An incoming one gets them when its node is admitted.
pub(super) type LinkTraffic = Rc<OnceCell<Rc<Traffic>>>;

/// The connection of a link, which updates its counters.
pub(super) struct Metered {
    io: TcpIo,
    traffic: LinkTraffic,
    clock: Box<dyn Fn() -> Instant>,
    next_sample: Instant,
}

impl Metered {
    pub(super) fn new(env: impl Env, io: TcpIo, traffic: LinkTraffic) -> Self {
        Self { io, traffic, next_sample: env.now() + SAMPLE_INTERVAL, clock: Box::new(move || env.now()) }
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(context, buf))?;
        if let Some(traffic) = self.traffic.get() {
            traffic.received_bytes.update(|bytes| bytes + (buf.filled().len() - before) as u64);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.io).poll_write(context, buf))?;
        if let Some(traffic) = this.traffic.get() {
            traffic.sent_bytes.update(|bytes| bytes + written as u64);
            let now = (this.clock)();
            if now >= this.next_sample {
                this.next_sample = now + SAMPLE_INTERVAL;
                if let Some(time) = round_trip_time(this.io.as_raw_fd()) {
                    traffic.round_trips.borrow_mut().record(time, 1);
                }
            }
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

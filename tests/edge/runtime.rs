//! The faults of glommio that `env` avoids: cancellations that reach another request, and timers that cannot
//! be removed.

use std::cell::Cell;
use std::future::Future;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use distribkv_edge::connection::transport::TcpIo;
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::os::{net, process};
use distribkv_env::ring::RingEnv;
use distribkv_env::{Env as _, File as _, OpenMode};
use futures_lite::future::{poll_once, yield_now};
use glommio::io::PollableFd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::skip::skip;
use crate::wait::{WAIT, observe};

/// The requests that a test drops at once: several times as many as a ring holds.
const DROPPED: usize = 800;

/// Long enough for the executor to submit the queued requests.
const PAUSE: Duration = Duration::from_millis(20);

fn run(test: impl AsyncFnOnce(RingEnv) + Send + 'static) {
    if let Err(error) = distribkv::env::os::uring::probe() {
        return skip(&format!("no io_uring: {error}"));
    }
    process::raise_open_files().expect("the limit can be read");
    let options = ExecutorOptions::new("runtime-test", CorePlacement::Anywhere);
    let core = start_executor(options, move || test(RingEnv::new().expect("the kernel has random numbers")));
    core.expect("io_uring works where the tests run").join().expect("the test does not panic");
}

/// Connections of this executor with small buffers, and their other ends.
fn connections(count: usize) -> (Vec<TcpIo>, Vec<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("the loopback has a free port");
    rustix::net::sockopt::set_socket_send_buffer_size(&listener, 4096).expect("it is a socket");
    let connect = |_| {
        let client = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
        rustix::net::sockopt::set_socket_recv_buffer_size(&client, 32 << 10).expect("it is a socket");
        (TcpIo::new(net::adopt(listener.accept().expect("a client waits").0)), client)
    };
    (0..count).map(connect).unzip()
}

/// Writes until the socket is full, and leaves it waiting for room. Returns the number of written bytes.
async fn fill(io: &mut TcpIo) -> usize {
    let mut total = 0;
    while let Some(written) = poll_once(io.write(&[0; 16 << 10])).await {
        total += written.expect("the connection is open");
    }
    total
}

/// Makes requests in each of the next turns that only a cancellation can end, and asserts that none ends.
async fn assert_nothing_is_cancelled(env: &RingEnv) {
    let (silent, _other_end) = UnixStream::pair().expect("a descriptor is free");
    let silent = Rc::new(PollableFd::new(silent).expect("an executor runs this"));
    let cancelled = Rc::new(Cell::new(0));
    for _ in 0..16 {
        for _ in 0..32 {
            let (silent, cancelled) = (Rc::clone(&silent), Rc::clone(&cancelled));
            env.spawn(async move {
                let _ = silent.readable().await;
                cancelled.set(cancelled.get() + 1);
            });
        }
        // Lets the executor submit requests and take completions.
        glommio::timer::sleep(Duration::from_micros(10)).await;
    }
    env.sleep(PAUSE).await;
    assert_eq!(cancelled.get(), 0, "cancellations have reached other requests");
}

/// A descriptor's entry in `/proc`, and what it refers to.
fn target_of(io: &TcpIo) -> (String, PathBuf) {
    let link = format!("/proc/self/fd/{}", io.as_raw_fd());
    let target = std::fs::read_link(&link).expect("it is open");
    (link, target)
}

async fn assert_closed(env: &RingEnv, targets: &[(String, PathBuf)]) {
    let is_open =
        |(link, target): &&(String, PathBuf)| std::fs::read_link(link).is_ok_and(|now| now == *target);
    let open = async || observe(targets.iter().filter(is_open).count(), |open| *open == 0);
    WAIT.try_until(|_| env.sleep(PAUSE), open).await.expect("dropped connections close their descriptors");
}

#[test]
fn dropped_connections_cancel_no_other_request() {
    run(async |env| {
        let (mut ours, _theirs) = connections(DROPPED);
        for io in &mut ours {
            assert!(poll_once(io.read(&mut [0])).await.is_none());
        }
        for io in ours.iter_mut().step_by(4) {
            fill(io).await;
        }
        let targets: Vec<_> = ours.iter().map(target_of).collect();
        env.sleep(PAUSE).await;
        drop(ours);
        assert_nothing_is_cancelled(&env).await;
        assert_closed(&env, &targets).await;
    });
}

#[test]
fn writes_that_find_room_early_cancel_no_other_request() {
    run(async |env| {
        let (mut ours, mut theirs) = connections(DROPPED);
        let mut written = vec![0; DROPPED];
        // The first passes find room again when the other end acknowledges their bytes.
        for _ in 0..4 {
            for (io, written) in ours.iter_mut().zip(&mut written) {
                *written += fill(io).await;
            }
            env.sleep(3 * PAUSE).await;
        }
        for ((io, peer), written) in ours.iter_mut().zip(&mut theirs).zip(written) {
            peer.read_exact(&mut vec![0; written]).expect("the bytes arrive");
            let _ = poll_once(io.write(b"x")).await;
        }
        assert_nothing_is_cancelled(&env).await;
    });
}

#[test]
fn a_dropped_file_read_runs_to_its_end() {
    run(async |env| {
        // The read of a pipe stays in the kernel until there is data.
        let dir = tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs");
        let path = dir.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).expect("it is writable");
        let mut writer = std::fs::File::options().read(true).write(true).open(&path).expect("it exists");
        let file = env.open(&path, OpenMode::Read).await.expect("it exists");
        let mut read = Box::pin(file.read_at(0, 1));
        assert!(poll_once(&mut read).await.is_none());
        env.sleep(PAUSE).await;
        drop(read);
        file.close().await.expect("a dropped read does not fail a close");
        env.sleep(5 * PAUSE).await;
        writer.write_all(b"x").expect("the pipe has room");
        let unread =
            async || observe(rustix::io::ioctl_fionread(&writer).expect("it is a pipe"), |it| *it == 0);
        WAIT.try_until(|_| env.sleep(PAUSE), unread).await.expect("the read is not cancelled");
    });
}

/// The number of timers that this executor has registered with glommio, which shows a timer's id only in its
/// debug text.
async fn timers_registered() -> u128 {
    let mut timer = glommio::timer::Timer::new(Duration::from_secs(1));
    assert!(poll_once(&mut timer).await.is_none());
    let text = format!("{timer:?}");
    let (_, id) = text.split_once("index: ").expect("the text has the id");
    id.split(',').next().and_then(|id| id.parse().ok()).expect("the id is a number")
}

/// Lets the timer of the executor see a sleep, and drops the sleep.
async fn abandon(sleep: impl Future<Output = ()>) {
    let mut sleep = pin!(sleep);
    poll_once(sleep.as_mut()).await;
    yield_now().await;
}

/// After 2^32 timers glommio removes none before it expires, and with 256 of them it freezes the core. So an
/// executor must register few timers within their lifetime, even if each sleep is due before the last one.
#[test]
fn abandoned_sleeps_register_few_timers() {
    run(async |env| {
        let (before, began) = (timers_registered().await, Instant::now());
        for micros in (0..5000).rev() {
            let due = Duration::from_millis(150) + Duration::from_micros(8 * micros);
            abandon(env.sleep(due.saturating_sub(began.elapsed()).max(Duration::from_millis(100)))).await;
        }
        let registered = timers_registered().await - before;
        // No timer for these sleeps expires within 50 ms.
        let lifetimes = 1 + began.elapsed().as_millis() / 50;
        assert!(registered <= 64 * lifetimes, "{registered} timers in {:?}", began.elapsed());
    });
}

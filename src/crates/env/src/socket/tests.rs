//! The cases in which a poll could lose an event, or report one forever.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use futures_lite::future::poll_once;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::Env as _;
use crate::backend::Backend;
use crate::ring::RingEnv;
use crate::testing::{run, run_on, skip};

/// Long enough for the executor to submit the queued requests.
const PAUSE: Duration = Duration::from_millis(20);

/// A connection of this executor with small buffers, and its other end.
fn connection() -> io::Result<(Socket, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    SockRef::from(&listener).set_send_buffer_size(4096)?;
    let peer = TcpStream::connect(listener.local_addr()?)?;
    SockRef::from(&peer).set_recv_buffer_size(32 << 10)?;
    Ok((listener.accept()?.0.into(), peer))
}

/// Leaves a socket with a poll for input in the kernel.
async fn start_read(env: &RingEnv, socket: &mut Socket) {
    assert!(poll_once(socket.read(&mut [0])).await.is_none());
    env.sleep(PAUSE).await;
}

/// Writes until the socket stays full. Returns the number of written bytes.
async fn fill(env: &RingEnv, socket: &mut Socket) -> io::Result<usize> {
    let mut total = 0;
    // The first passes find room again when the peer acknowledges their bytes.
    for _ in 0..4 {
        env.sleep(3 * PAUSE).await;
        while let Some(written) = poll_once(socket.write(&[0; 16 << 10])).await {
            total += written?;
        }
    }
    Ok(total)
}

#[test]
fn the_last_bytes_and_the_close_may_arrive_together() {
    run(async |env| {
        let (mut socket, mut peer) = connection()?;
        start_read(&env, &mut socket).await;
        peer.write_all(b"last")?;
        drop(peer);
        env.sleep(PAUSE).await;
        let mut bytes = [0; 100];
        assert_eq!((socket.read(&mut bytes).await?, socket.read(&mut bytes).await?), (4, 0));
        Ok(())
    });
}

/// They overflow the completion queue, which ends their polls.
#[test]
fn eight_thousand_connections_may_become_ready_together() {
    if os::process::raise_open_files().expect("the limit can be read") < 9000 {
        return skip("too few open files");
    }
    run(async |env| {
        let mut sockets = Vec::new();
        for _ in 0..4000 {
            let ends = <[UnixStream; 2]>::from(UnixStream::pair()?);
            sockets.extend(ends.map(|end| Socket::from(TcpStream::from(OwnedFd::from(end)))));
        }
        for round in 0..3 {
            for socket in &mut sockets {
                assert!(poll_once(socket.read(&mut [0])).await.is_none());
            }
            env.sleep(PAUSE).await;
            for socket in &mut sockets {
                socket.write_all(&[round]).await?;
            }
            for socket in &mut sockets {
                assert_eq!(socket.read_u8().await?, round);
            }
        }
        Ok(())
    });
}

#[test]
fn a_socket_moves_to_another_executor_while_it_is_polled() {
    run(async |env| {
        let ((mut socket, mut peer), backend) = (connection()?, Backend::of_thread());
        start_read(&env, &mut socket).await;
        peer.write_all(b"before")?;
        let moved = socket.hand_over().expect("a descriptor is free");
        drop(socket);
        let read = async move |env: RingEnv| {
            let (mut socket, mut bytes) = (Socket::from(moved), [0; 11]);
            socket.read_exact(&mut bytes[..6]).await?;
            start_read(&env, &mut socket).await;
            peer.write_all(b"after")?;
            socket.read_exact(&mut bytes[6..]).await.map(|_| bytes)
        };
        let bytes = env.offload(move || run_on(backend, read)).await.expect("no task panics")?;
        assert_eq!(&bytes, b"beforeafter");
        Ok(())
    });
}

#[test]
fn a_dropped_socket_closes_its_descriptor_and_disturbs_no_other() {
    run(async |env| {
        let (mut other, mut other_peer) = connection()?;
        start_read(&env, &mut other).await;
        for is_handed_over in [false, true] {
            let (mut socket, _peer) = connection()?;
            start_read(&env, &mut socket).await;
            fill(&env, &mut socket).await?;
            let link = format!("/proc/self/fd/{}", socket.as_raw_fd());
            let target = std::fs::read_link(&link)?;
            let _moved = is_handed_over.then(|| socket.hand_over());
            drop(socket);
            while std::fs::read_link(&link).is_ok_and(|now| now == target) {
                env.sleep(PAUSE).await;
            }
        }
        other_peer.write_all(&[7])?;
        assert_eq!(other.read_u8().await?, 7);
        Ok(())
    });
}

#[test]
fn a_write_continues_each_time_that_the_peer_makes_room() {
    run(async |env| {
        let (mut socket, mut peer) = connection()?;
        let written = fill(&env, &mut socket).await?;
        let reader = std::thread::spawn(move || peer.read_to_end(&mut Vec::new()));
        socket.write_all(&vec![0; 256 << 10]).await?;
        drop(socket);
        assert_eq!(reader.join().expect("it does not panic")?, written + (256 << 10));
        Ok(())
    });
}

/// io_uring reports the end of the input to each poll for room.
#[test]
fn a_write_sleeps_although_the_peer_has_stopped_writing() {
    run(async |env| {
        let (mut socket, peer) = connection()?;
        peer.shutdown(Shutdown::Write)?;
        fill(&env, &mut socket).await?;
        let (mut polls, mut write) = (0, Box::pin(socket.write_all(&[0; 1 << 20])));
        let counted = poll_fn(|context| {
            polls += 1;
            write.as_mut().poll(context).map(drop)
        });
        let began = std::time::Instant::now();
        or(counted, env.sleep(10 * PAUSE)).await;
        assert!(polls < 10 + began.elapsed().as_millis(), "{polls} polls");
        Ok(())
    });
}

#[test]
fn a_connect_succeeds_is_refused_or_times_out() {
    run(async |_| {
        let bound = socket2::Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
        bound.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
        let address = bound.local_addr()?.as_socket().expect("it is an IP address");
        let error_of = async |timeout| Socket::connect(address, timeout).await.err().map(|it| it.kind());
        assert_eq!(error_of(Duration::MAX).await, Some(io::ErrorKind::ConnectionRefused));

        // This backlog holds one connection. The kernel ignores further attempts.
        bound.listen(0)?;
        let listener = Listener::new(bound.into());
        let mut socket = Socket::connect(address, Duration::MAX).await?;
        listener.readable().await?;
        assert_eq!(error_of(PAUSE).await, Some(io::ErrorKind::TimedOut));

        let (mut accepted, _) = listener.accept()?;
        socket.write_all(&[7]).await?;
        assert_eq!(accepted.read_u8().await?, 7);
        Ok(())
    });
}

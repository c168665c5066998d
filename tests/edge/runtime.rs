//! A connection that a program has given to glommio works on an executor, whose reactor is not glommio's.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use distribkv_edge::connection::transport::TcpIo;
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::os::{net, uring};
use futures_lite::future::poll_once;
use tokio::io::AsyncReadExt as _;

use crate::skip::skip;

#[test]
fn an_adopted_connection_is_served() {
    if let Err(error) = uring::probe() {
        return skip(&format!("no io_uring: {error}"));
    }
    let read = async || {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut client = TcpStream::connect(listener.local_addr()?)?;
        let mut io = TcpIo::new(net::adopt(listener.accept()?.0));
        assert!(poll_once(io.read_u8()).await.is_none());
        client.write_all(&[7])?;
        io.read_u8().await
    };
    let core = start_executor(ExecutorOptions::new("runtime-test", CorePlacement::Anywhere), read);
    let byte = core.expect("io_uring works where the tests run").join().expect("the test does not panic");
    assert_eq!(byte.expect("the loopback works"), 7);
}

//! Finds the process behind a TCP connection on this host.

use std::fs;
use std::io::Read as _;
use std::net::SocketAddr;

use socket2::{Socket, Type};

// The layouts are those of sock_diag(7).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const INODE_OFFSET: usize = 84;

/// Whether a process has the first end of a connection.
pub fn is_from(process: u32, ends: [SocketAddr; 2]) -> bool {
    let Some(inode) = inode_of(ends) else { return false };
    let socket = format!("socket:[{inode}]");
    let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    files.flat_map(|file| fs::read_link(file.path())).any(|target| target.as_os_str() == socket.as_str())
}

/// Asks the kernel for this one socket. `/proc/net/tcp` lists all sockets of the host, and reading it for
/// each connection stalls the relays until their nodes lose the leaders.
fn inode_of(ends: [SocketAddr; 2]) -> Option<u32> {
    let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
    request
        .extend([SOCK_DIAG_BY_FAMILY, libc::NLM_F_REQUEST as u16, 0, 0, 0, 0].map(u16::to_ne_bytes).concat());
    // A socket in any state.
    request.extend([libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0, 0xff, 0xff, 0xff, 0xff]);
    request.extend(ends.map(|end| end.port().to_be_bytes()).concat());
    for end in ends {
        let SocketAddr::V4(end) = end else { panic!("{end} is no IPv4 address") };
        request.extend(end.ip().octets().into_iter().chain([0; 12]));
    }
    // Any interface, and no cookie.
    request.extend([[0; 4], [0xff; 4], [0xff; 4]].concat());

    let kernel = Socket::new(libc::AF_NETLINK.into(), Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()));
    let (mut kernel, mut answer) = (kernel.expect("the kernel has sock_diag"), [0; 1024]);
    kernel.send(&request).expect("the kernel takes the request");
    let length = kernel.read(&mut answer).expect("the kernel answers");
    // The answer for a closed connection is an error.
    let is_found = answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    answer[..length].get(INODE_OFFSET..)?.first_chunk().copied().filter(|_| is_found).map(u32::from_ne_bytes)
}

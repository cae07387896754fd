//! Assigns high file descriptors to peer connections.
//!
//! When a process dies, Linux closes its descriptors from the highest to the lowest, so peers then notice the death before
//! clients do. Otherwise a client could reconnect to a peer that still forwards commands to the dead node, and their outcome
//! would be unknown.

use std::net::TcpStream as Socket;

use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;

/// The upper bound for descriptor numbers. Higher ones would only enlarge the kernel's descriptor table.
const MAX_DESCRIPTOR: u64 = 1 << 16;

/// Moves a peer connection to a high file descriptor, if one is free. If the process dies, Linux closes high descriptors first,
/// so peers notice before clients do.
pub(crate) fn move_to_high_descriptor(stream: TcpStream) -> std::io::Result<TcpStream> {
    let limit = getrlimit(Resource::Nofile).current;
    let places = limit.unwrap_or(MAX_DESCRIPTOR).min(MAX_DESCRIPTOR);
    let last = i32::try_from(places - places / 8).unwrap_or(i32::MAX);
    let stream = stream.into_std()?;
    let moved = fcntl_dupfd_cloexec(&stream, last).map_or(stream, Socket::from);
    TcpStream::from_std(moved)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn peer_connection_works_after_moving_to_a_high_file_descriptor() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let mut accepted = move_to_high_descriptor(accepted).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        assert!(accepted.as_raw_fd() > client.as_raw_fd() + 100);
        peer.write_all(b"hello").await.unwrap();
        let mut received = [0; 5];
        accepted.read_exact(&mut received).await.unwrap();
        drop(accepted);
        assert_eq!(
            (&received, peer.read(&mut [0]).await.unwrap()),
            (b"hello", 0)
        );
    }
}

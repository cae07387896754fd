//! The Unix socket for clients (`unixsocket`), and its file.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;

/// The socket's file. It is removed when this is dropped, unless another process has replaced it.
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens at `path`. Without a `mode`, the umask decides who may connect.
    pub(crate) fn listen(
        path: &Path,
        mode: Option<u32>,
        backlog: u32,
    ) -> io::Result<(SocketFile, UnixListener)> {
        let address = SockAddr::unix(path)?;
        if is_stale_socket(path, &address)? {
            fs::remove_file(path)?;
        }
        let socket = new_socket()?;
        socket.bind(&address)?;
        let file = SocketFile {
            path: path.to_owned(),
            inode: fs::metadata(path)?.ino(),
        };
        // Set the permissions before `listen`, so that no client can connect under the default ones.
        if let Some(mode) = mode {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
        Ok((file, UnixListener::from_std(socket.into())?))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            // If this fails, the next start removes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn new_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns whether `path` is a socket file on which no process listens, so that it may be replaced. Unlike Redis, the node never
/// replaces a socket in use: during a migration it may belong to the source server.
fn is_stale_socket(path: &Path, address: &SockAddr) -> io::Result<bool> {
    let is_socket = fs::metadata(path).is_ok_and(|found| found.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    Ok(is_socket && new_socket()?.connect(address).is_err_and(is_refused))
}

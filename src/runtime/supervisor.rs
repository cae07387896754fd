//! Reports readiness to systemd through `NOTIFY_SOCKET` (sd_notify(3)), or to the parent of a daemonized node. Watchdogs and
//! upstart are not supported.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use redynamo_config::Supervised;

/// The variable in which systemd names its socket: a path, or `@` and an abstract name.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The environment variable that marks a daemonized child, whose parent reads its standard error.
pub const STARTER_VARIABLE: &str = "_REDYNAMO_STARTER";

/// The line that a daemonized node writes to standard error when it is ready.
pub const READY: &str = "ready";

/// The recipient of readiness notifications.
#[derive(Debug)]
pub enum Supervisor {
    Nobody,
    /// systemd, or a compatible supervisor.
    Systemd(SocketAddr),
    /// The parent process of a daemonized node.
    Starter,
}

impl Supervisor {
    /// Detects the supervisor from the `supervised` setting and the environment.
    pub fn detect(supervised: Supervised) -> Supervisor {
        match Supervisor::from_setting(supervised, std::env::var_os(SOCKET_VARIABLE).as_deref()) {
            Supervisor::Nobody if std::env::var_os(STARTER_VARIABLE).is_some() => {
                Supervisor::Starter
            }
            found => found,
        }
    }

    /// Selects the supervisor from the `supervised` setting and `socket`, the value of [`SOCKET_VARIABLE`].
    fn from_setting(supervised: Supervised, socket: Option<&OsStr>) -> Supervisor {
        match (supervised, socket) {
            (Supervised::Systemd | Supervised::Auto, Some(socket)) => {
                parse_socket_address(socket).map_or(Supervisor::Nobody, Supervisor::Systemd)
            }
            (Supervised::Upstart, _) => {
                tracing::info!(
                    "supervised upstart: upstart is not supported; only systemd is notified"
                );
                Supervisor::Nobody
            }
            _ => Supervisor::Nobody,
        }
    }

    pub fn is_systemd(&self) -> bool {
        matches!(self, Supervisor::Systemd(_))
    }

    /// Reports that the node serves clients.
    pub(crate) fn notify_ready(&self) {
        if let Supervisor::Starter = self {
            // The parent may have timed out and closed the pipe.
            let _ = writeln!(io::stderr(), "{READY}");
        }
        self.notify("READY=1\nSTATUS=Ready to accept connections\n");
    }

    /// Reports that the node is stopping.
    pub(crate) fn notify_stopping(&self) {
        self.notify("STOPPING=1\nSTATUS=Stopping\n");
    }

    fn notify(&self, state: &str) {
        if let Supervisor::Systemd(address) = self
            && let Err(error) = send(address, state)
        {
            tracing::warn!("could not notify the supervisor: {error}");
        }
    }
}

fn send(address: &SocketAddr, state: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    // Do not block if the supervisor has stopped reading its socket, since that would keep the node from serving or shutting
    // down.
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), address).map(drop)
}

fn parse_socket_address(socket: &OsStr) -> Option<SocketAddr> {
    let address = match socket.as_bytes() {
        [] => return None,
        [b'@', name @ ..] => abstract_address(name),
        _ => SocketAddr::from_pathname(socket),
    };
    address
        .inspect_err(|error| tracing::warn!("{SOCKET_VARIABLE} cannot be used: {error}"))
        .ok()
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)
}

#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 100];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    }

    #[test]
    fn systemd_is_notified_of_readiness_and_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        for supervised in [Supervised::Systemd, Supervised::Auto] {
            let supervisor = Supervisor::from_setting(supervised, Some(path.as_os_str()));
            supervisor.notify_ready();
            supervisor.notify_stopping();
            assert!(received(&socket).starts_with("READY=1\n"));
            assert!(received(&socket).starts_with("STOPPING=1\n"));
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn systemd_notify_socket_may_have_an_abstract_name() {
        let name = format!("redynamo-test-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&abstract_address(name.as_bytes()).unwrap()).unwrap();
        Supervisor::from_setting(Supervised::Systemd, Some(OsStr::new(&format!("@{name}"))))
            .notify_ready();
        assert!(received(&socket).starts_with("READY=1\n"));
    }

    #[test]
    fn systemd_notification_requires_both_the_setting_and_a_socket() {
        let path = OsStr::new("/run/notify");
        assert!(Supervisor::from_setting(Supervised::Systemd, Some(path)).is_systemd());
        let cases = [
            (Supervised::No, Some(path)),
            (Supervised::Upstart, Some(path)),
            (Supervised::Systemd, None),
            (Supervised::Auto, Some(OsStr::new(""))),
        ];
        for (supervised, socket) in cases {
            assert!(
                !Supervisor::from_setting(supervised, socket).is_systemd(),
                "{supervised:?}"
            );
        }
    }

    #[test]
    fn notifying_a_missing_supervisor_socket_does_not_panic() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gone");
        Supervisor::from_setting(Supervised::Systemd, Some(path.as_os_str())).notify_ready();
    }
}

//! The listening sockets. They are bound first, so that a port conflict is reported early.

use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::StartError;
use super::unix_socket::SocketFile;
use redynamo_admin::AdminPort;
use redynamo_cluster::SentinelPorts;
use redynamo_config::{Bind, Config};
use redynamo_network::links::Links;
use redynamo_network::meeting::HandshakeContext;
use redynamo_network::peers::listen_for_peers;
use redynamo_node::CurrentNode;
use redynamo_server::{ClientPort, Listener, Server};

pub(crate) struct Listeners {
    clients: Vec<(Listener, ClientPort)>,
    peers: Vec<TcpListener>,
    admin: Vec<TcpListener>,
    /// The Sentinel ports that could be bound.
    pub(crate) sentinel: SentinelPorts,
    /// The tasks that accept connections on the listeners.
    serving: Vec<JoinHandle<()>>,
}

impl Listeners {
    /// Binds all ports that the configuration names.
    pub(crate) fn bind(config: &Config) -> Result<Listeners, StartError> {
        let backlog = config.tcp_backlog;
        let mut clients = Vec::new();
        for (port, kind) in [
            (config.port, ClientPort::Plain),
            (config.tls.port, ClientPort::Tls),
            (config.cluster_port, ClientPort::Cluster),
            (config.sentinel_port, ClientPort::Sentinel),
        ] {
            let bound = bind_all(&config.bind, port, backlog)?.into_iter();
            clients.extend(bound.map(|listener| (Listener::Tcp(listener), kind)));
        }
        let data = match bind_all(&config.bind, config.sentinel_data_port, backlog) {
            Err(error) if !config.needs_sentinel_data_port => {
                tracing::warn!(
                    "Cannot report as a replica to Sentinel clients: {error}. Set sentinel-data-port to a free port"
                );
                Vec::new()
            }
            data => data?,
        };
        let sentinel = SentinelPorts {
            queries: config.sentinel_port.unwrap_or(0),
            data: config
                .sentinel_data_port
                .filter(|_| !data.is_empty())
                .unwrap_or(0),
            data_serves_master: config.needs_sentinel_data_port,
        };
        clients.extend(
            data.into_iter()
                .map(|it| (Listener::Tcp(it), ClientPort::SentinelData)),
        );
        let peer_port = config.has_client_port().then_some(config.peer_port);
        Ok(Listeners {
            clients,
            sentinel,
            serving: Vec::new(),
            peers: bind_all(&config.peer_bind, peer_port, backlog)?,
            admin: match bind_all(&config.bind, config.admin_port, backlog) {
                // Unless `admin-port` was set explicitly, only warn if it cannot be bound: a Redis Sentinel on this machine may
                // be using the same default port.
                Err(error) if !config.needs_admin_port => {
                    let url = config.metrics_url().unwrap_or_default();
                    tracing::warn!(
                        "Cannot serve {url}, /health or /ready: {error}. Set admin-port to a free port"
                    );
                    Vec::new()
                }
                admin => admin?,
            },
        })
    }

    /// Binds the Unix socket, if configured. A failure is not fatal if the node has a TCP port, because version 0.2.0 ignored the
    /// setting.
    pub(crate) fn bind_unix(&mut self, config: &Config) -> Result<Option<SocketFile>, StartError> {
        let Some(path) = &config.unix_socket else {
            return Ok(None);
        };
        match SocketFile::listen(path, config.unix_socket_mode, config.tcp_backlog) {
            Ok((file, listener)) => {
                tracing::info!("Serving clients on {}", path.display());
                self.clients
                    .push((Listener::Unix(listener), ClientPort::Plain));
                Ok(Some(file))
            }
            Err(error) => {
                let why = format!("Could not listen on unixsocket {}: {error}", path.display());
                if !config.has_client_port() {
                    return Err(StartError(why));
                }
                tracing::warn!("{why}");
                Ok(None)
            }
        }
    }

    /// Returns the peer listeners; empty after `serve_peers`.
    pub(crate) fn peers(&self) -> &[TcpListener] {
        &self.peers
    }

    pub(crate) fn serve_peers(
        &mut self,
        current: &CurrentNode,
        links: &Arc<Links>,
        introduction: &HandshakeContext,
    ) {
        for listener in self.peers.drain(..) {
            self.serving.push(listen_for_peers(
                listener,
                current.clone(),
                links.clone(),
                introduction.clone(),
            ));
        }
    }

    /// Stops accepting connections, and waits until the listening sockets are closed.
    pub(crate) async fn close(self) {
        for task in self.serving {
            task.abort();
            let _ = task.await;
        }
    }

    /// Starts accepting client and admin connections.
    pub(crate) fn serve_clients(&mut self, server: &Arc<Server>) {
        let admin = AdminPort::new(server);
        for listener in self.admin.drain(..) {
            self.serving
                .push(tokio::spawn(admin.clone().serve(listener)));
        }
        for (listener, port) in self.clients.drain(..) {
            self.serving.push(server.clone().listen(listener, port));
        }
    }
}

fn bind_all(
    hosts: &[Bind],
    port: Option<u16>,
    backlog: u32,
) -> Result<Vec<TcpListener>, StartError> {
    let Some(port) = port else {
        return Ok(Vec::new());
    };
    let mut listeners = Vec::new();
    for bind in hosts {
        match bind_one(&bind.host, port, backlog) {
            Ok(listener) => listeners.push(listener),
            // As in Redis, an unavailable address is skipped if it has a `-` prefix.
            Err(error) if bind.optional && error.kind() != ErrorKind::AddrInUse => {
                tracing::debug!("not listening on {}:{port}: {error}", bind.host);
            }
            Err(error) => {
                let cure = match error.kind() {
                    ErrorKind::AddrInUse => {
                        "stop the process that uses the port, or choose another port"
                    }
                    ErrorKind::PermissionDenied => "choose a port above 1023",
                    _ => "set 'bind' to an address of this machine",
                };
                return Err(StartError(format!(
                    "Could not listen on {}:{port}: {error}; {cure}",
                    bind.host
                )));
            }
        }
    }
    if listeners.is_empty() {
        return Err(StartError(format!(
            "Could not listen on port {port}: this machine has none of the addresses; correct 'bind'"
        )));
    }
    Ok(listeners)
}

fn bind_one(host: &str, port: u16, backlog: u32) -> std::io::Result<TcpListener> {
    let addr: SocketAddr = (host, port)
        .to_socket_addrs()?
        .next()
        .ok_or_else(|| std::io::Error::other("no such address"))?;
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if addr.is_ipv6() {
        // Accept only IPv6, so that this socket does not conflict with the IPv4 listener on the same port.
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
    TcpListener::from_std(socket.into())
}

/// Returns the host announced to peers: the configured one, or else the first non-wildcard bind address. If empty, peers use the
/// connection's source address.
pub(crate) fn announced_host(config: &Config) -> String {
    let mut hosts = config.peer_bind.iter().map(|bind| bind.host.as_str());
    let concrete = hosts.find(|host| !["0.0.0.0", "::"].contains(host));
    let host = config.announce_ip.as_deref().or(concrete);
    host.unwrap_or_default().to_owned()
}

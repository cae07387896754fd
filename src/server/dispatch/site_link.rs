//! The server's part in a link to another site: `DYNAMO.LINK`, and the connections to the other site's client port.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Server;
use redynamo_base::num::parse_i64;
use redynamo_base::timeouts::node::SITE_SILENCE;
use redynamo_cluster::{SiteContact, SiteLink, SiteRole};
use redynamo_commands::core::operator::LinkOrder;
use redynamo_node::{LinkStatus, Node, SiteConnection, SiteDialer, SiteError};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_resp::client_side::encode_command;
use redynamo_tls::Stream;

/// The two causes look alike from here.
const CLOSED_UNANSWERED: &str = "the connection was closed unanswered: a proxy has no node behind it, or a TLS port needs 'tls'";
const MAX_LINE_BYTES: u64 = 4096;
/// Far more than the frames of one answer.
const MAX_ANSWER_BYTES: usize = 256 << 20;
/// The time limit applies to each write of this size.
const WRITE_BYTES: usize = 64 << 10;

struct TcpSiteConnection {
    address: String,
    stream: BufReader<Stream>,
    has_answered: bool,
}

async fn unless_silent<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(SITE_SILENCE, step)
        .await
        .unwrap_or(Err(ErrorKind::TimedOut.into()))
}

impl TcpSiteConnection {
    /// Sends a command, and returns its string reply or its error.
    async fn exchange(&mut self, words: &[&[u8]]) -> io::Result<Result<Bytes, String>> {
        let mut command = BytesMut::new();
        encode_command(words, &mut command);
        for part in command.chunks(WRITE_BYTES) {
            unless_silent(self.stream.write_all(part)).await?;
        }
        unless_silent(self.stream.flush()).await?;
        let mut line = Vec::new();
        unless_silent(
            (&mut self.stream)
                .take(MAX_LINE_BYTES)
                .read_until(b'\n', &mut line),
        )
        .await?;
        let length = match line
            .strip_suffix(b"\r\n")
            .and_then(<[u8]>::split_first)
            .ok_or(ErrorKind::UnexpectedEof)?
        {
            (b'+', _) => return Ok(Ok(Bytes::new())),
            (b'-', text) => return Ok(Err(String::from_utf8_lossy(text).into_owned())),
            (b'$', digits) => parse_i64(digits).and_then(|it| usize::try_from(it).ok()),
            _ => None,
        };
        let length = length.filter(|it| *it <= MAX_ANSWER_BYTES);
        let length =
            length.ok_or_else(|| io::Error::other("this is not the client port of a redynamo"))?;
        let mut answer = BytesMut::with_capacity(length + 2);
        while answer.len() < length + 2 {
            let mut rest = (&mut self.stream).take((length + 2 - answer.len()) as u64);
            if unless_silent(rest.read_buf(&mut answer)).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Ok(answer.freeze().slice(..length)))
    }

    async fn ask(&mut self, words: &[&[u8]]) -> Result<Bytes, SiteError> {
        let answer = self.exchange(words).await;
        let answer = answer.map_err(|error| {
            let is_closed = matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
            );
            let may_need_tls = is_closed && !self.has_answered && !self.stream.get_ref().is_tls();
            let hint = may_need_tls.then(|| io::Error::other(CLOSED_UNANSWERED));
            SiteError::Unreachable(self.address.clone(), hint.unwrap_or(error))
        })?;
        self.has_answered = true;
        answer.map_err(SiteError::Refused)
    }
}

impl SiteConnection for TcpSiteConnection {
    fn call(&mut self, message: Bytes) -> BoxFuture<'_, Result<Bytes, SiteError>> {
        Box::pin(async move { self.ask(&[b"DYNAMO.SITE", &message]).await })
    }
}

impl SiteDialer for Server {
    fn connect<'a>(
        &'a self,
        address: &'a str,
        contact: &'a SiteContact,
    ) -> BoxFuture<'a, Result<Box<dyn SiteConnection>, SiteError>> {
        Box::pin(async move {
            let connecting = async {
                let socket = TcpStream::connect(address).await?;
                socket.set_nodelay(true)?;
                if contact.tls {
                    self.tls.connect(socket).await
                } else {
                    Ok(Stream::Plain(socket))
                }
            };
            let stream = unless_silent(connecting).await;
            let stream =
                stream.map_err(|error| SiteError::Unreachable(address.to_owned(), error))?;
            let mut connection = TcpSiteConnection {
                address: address.to_owned(),
                stream: BufReader::new(stream),
                has_answered: false,
            };
            let SiteContact { user, password, .. } = contact;
            if !user.is_empty() || !password.is_empty() {
                let user = if user.is_empty() { "default" } else { user };
                connection
                    .ask(&[b"AUTH", user.as_bytes(), password.as_bytes()])
                    .await?;
            }
            Ok(Box::new(connection) as Box<dyn SiteConnection>)
        })
    }
}

/// Starts `DYNAMO.LINK` or `DYNAMO.SITE`. An order goes on if its client leaves.
pub(crate) fn start_link_order(node: &Arc<Node>, order: LinkOrder) -> StartedCommand {
    let sites = node.sites.clone();
    StartedCommand::Later(node.executor.spawn_detached(async move {
        let ok = |()| Reply::ok();
        let done = match order {
            LinkOrder::Message(message) => sites.answer(message).await.map(Reply::Bulk),
            LinkOrder::Status => Ok(sites
                .fresh_status()
                .await
                .map_or(Reply::Nil, |it| status_reply(it, sites.traffic()))),
            LinkOrder::Add {
                addresses,
                back,
                user,
                password,
                tls,
            } => {
                let contact = SiteContact {
                    addresses,
                    user,
                    password,
                    tls,
                };
                sites.add_link(contact, back).await.map(ok)
            }
            LinkOrder::Home { force } => sites.take_home(force).await.map(ok),
            LinkOrder::Share(db) => sites.share(db).await.map(ok),
            LinkOrder::Merge => sites.merge_other_site().await.map(ok),
            LinkOrder::Remove { force } => sites.remove_link(force).await.map(ok),
        };
        done.unwrap_or_else(|why| Reply::error(format!("ERR {why}")))
            .into()
    }))
}

fn role_name(role: SiteRole) -> &'static str {
    match role {
        SiteRole::Home | SiteRole::Unlinked => "home",
        SiteRole::Deposed => "deposed",
        SiteRole::Yielding | SiteRole::Yielded | SiteRole::Following => "follower",
    }
}

fn shared_text(link: &SiteLink) -> String {
    Vec::from_iter(link.shared.iter().map(|db| db.0.to_string())).join(",")
}

fn status_reply(
    LinkStatus {
        link,
        state,
        lag,
        problem,
        ..
    }: LinkStatus,
    [sent, received]: [u64; 2],
) -> Reply {
    let int = |number: u64| Reply::Int(number.cast_signed());
    Reply::map([
        ("role", Reply::bulk_static(role_name(link.role))),
        (
            "other-site",
            Reply::bulk(link.contact.1.addresses.join(",")),
        ),
        (
            "shared",
            Reply::bulk_or_nil(Some(shared_text(&link).into()).filter(|it: &Bytes| !it.is_empty())),
        ),
        ("state", Reply::bulk_static(state.name())),
        (
            "lag-ms",
            lag.map_or(Reply::Nil, |it| int(it.as_millis() as u64)),
        ),
        (
            "problem",
            Reply::bulk_or_nil(Some(problem.into()).filter(|it: &Bytes| !it.is_empty())),
        ),
        ("sent-bytes", int(sent)),
        ("received-bytes", int(received)),
    ])
}

/// Returns the fields of `INFO` about the link; none without one.
pub(crate) fn link_facts(node: &Node) -> Vec<(&'static str, String)> {
    let Some(LinkStatus {
        link,
        state,
        lag,
        problem,
        ..
    }) = node.sites.status()
    else {
        return Vec::new();
    };
    let [sent, received] = node.sites.traffic();
    vec![
        ("link_role", role_name(link.role).to_owned()),
        ("link_other_site", link.contact.1.addresses.join(",")),
        ("link_shared_databases", shared_text(&link)),
        ("link_state", state.name().to_owned()),
        (
            "link_lag_ms",
            lag.map(|it| it.as_millis().to_string()).unwrap_or_default(),
        ),
        ("link_problem", problem.replace(char::is_control, " ")),
        ("link_sent_bytes", sent.to_string()),
        ("link_received_bytes", received.to_string()),
    ]
}

//! The console on the admin port: a page that is an ordinary client.
//!
//! The page posts commands in RESP, and each post runs as a client connection of the user who has [logged in](sign_in). So ACLs,
//! renamed commands, pauses and limits apply as on the client port, and the console has no way to data of its own.

mod sign_in;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub(super) use self::sign_in::ConsoleLogins;
use super::AdminPort;
use super::http::{HttpRequest, Status, response_with_headers};
use redynamo_base::program::BuildInfo;
use redynamo_base::timeouts::server::{ADMIN_REQUEST_TIMEOUT, CONSOLE_CALL_TIMEOUT};
use redynamo_commands::Session;
use redynamo_config::Requirement;
use redynamo_resp::client_side::encode_command;
use redynamo_resp::{Arguments, Decoder, Limits};
use redynamo_server::Server;
use redynamo_tls::Stream;

/// All that the page sends. The admin port is often open to more machines than the client port is.
const COMMANDS: [&str; 10] = [
    "SELECT",
    "DYNAMO.OVERVIEW",
    "DYNAMO.TRANSFERS",
    "DYNAMO.EVENTS",
    "DYNAMO.ACTIVITY",
    "DYNAMO.SIBLINGS",
    "DYNAMO.WHERE",
    "DYNAMO.GET",
    "DYNAMO.PUT",
    "DYNAMO.DEL",
];
const MAX_COMMANDS_PER_POST: usize = 8;
const MAX_LOGIN_BYTES: usize = 16 << 10;
/// The limit of a post, and of its replies.
const MAX_BYTES: usize = 8 << 20;

/// Browsers send this type to another site only after asking it, and this port never agrees.
const RESP: &str = "application/x-resp";
const TEXT: &str = "text/plain; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// With trusted types required and none defined, a browser refuses to turn any text into markup.
const POLICY: &str = "Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'\r\n\
    X-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\n";

macro_rules! assets {
    ($($name:literal: $kind:expr),* $(,)?) => {
        /// The name, media type and text of each file.
        const ASSETS: &[(&str, &str, &str)] = &[$(($name, $kind, include_str!(concat!("assets/", $name)))),*];
    };
}
assets!(
    "index.html": "text/html; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "main.js": SCRIPT,
    "client.js": SCRIPT,
    "dom.js": SCRIPT,
    "format.js": SCRIPT,
    "overview.js": SCRIPT,
    "ring.js": SCRIPT,
    "traffic.js": SCRIPT,
    "history.js": SCRIPT,
    "siblings.js": SCRIPT,
    "runbook.js": SCRIPT,
);

/// The connection on which a request has come.
#[derive(Debug, Clone, Copy)]
pub(super) struct HttpClient {
    pub(super) address: SocketAddr,
    pub(super) local_address: SocketAddr,
    pub(super) is_tls: bool,
}

/// Why a post is refused. The page shows these texts.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ConsoleError {
    #[error("Log in as a user of this cluster.")]
    NoLogin,
    #[error("Your login has expired. Log in again.")]
    Expired,
    #[error("The user name or password is wrong, or the user is disabled.")]
    WrongPassword,
    #[error(
        "Without a password, the console serves only this node's own machine, at localhost. Set requirepass, or use an SSH tunnel."
    )]
    NotLocal,
    #[error("The console takes no requests from other sites.")]
    OtherSite,
    #[error("This node serves clients only with {0}, so it does not serve the console here.")]
    WeakerThanClientPort(&'static str),
    #[error("The console does not send this request.")]
    Malformed,
    #[error("This is more than the console can handle at once ({} MB). Use redis-cli.", MAX_BYTES >> 20)]
    TooLarge,
    #[error("This node is starting.")]
    Starting,
    #[error("This node has reached maxclients.")]
    Full,
    #[error("The command got no reply. It may or may not have been done.")]
    NoReply,
}

impl ConsoleError {
    fn status(&self) -> Status {
        match self {
            Self::NoLogin | Self::Expired | Self::WrongPassword => Status::Unauthorized,
            Self::NotLocal | Self::OtherSite | Self::WeakerThanClientPort(_) => Status::Forbidden,
            Self::Malformed => Status::BadRequest,
            Self::TooLarge => Status::BodyTooLarge,
            Self::Starting | Self::Full | Self::NoReply => Status::Unavailable,
        }
    }
}

/// Returns the response to a request, or `None` if it is not for the console.
pub(super) async fn answer(
    port: &AdminPort,
    client: HttpClient,
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
) -> Option<Vec<u8>> {
    let name = match request.path {
        _ if !port.server.settings().config().console => return None,
        "/" => "index.html",
        path => path.strip_prefix("/console/")?,
    };
    let (status, kind, body) = match (request.method, name) {
        ("GET" | "HEAD", _) => file(name).map(|(kind, text)| (Status::Ok, kind, text.into()))?,
        ("POST", "login" | "logout" | "call") => {
            match post(port, client, name, request, body).await {
                Ok(body) => (Status::Ok, RESP, body),
                Err(error) => (error.status(), TEXT, error.to_string().into_bytes()),
            }
        }
        _ => return None,
    };
    let headers = format!("Content-Type: {kind}\r\n{POLICY}");
    Some(response_with_headers(
        status,
        &headers,
        &body,
        request.method == "HEAD",
    ))
}

fn file(name: &str) -> Option<(&'static str, &'static str)> {
    match name.strip_prefix("runbooks/") {
        Some(name) => BuildInfo::running()
            .runbooks
            .iter()
            .find(|it| it.0 == name)
            .map(|it| (TEXT, it.1)),
        None => ASSETS.iter().find(|it| it.0 == name).map(|it| (it.1, it.2)),
    }
}

async fn post(
    port: &AdminPort,
    client: HttpClient,
    action: &str,
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
) -> Result<Vec<u8>, ConsoleError> {
    let visit = sign_in::Visit::admit(port, client, request)?;
    match action {
        "login" => {
            let commands = read_commands(request, body, MAX_LOGIN_BYTES).await?;
            let token = visit
                .log_in(commands.first().ok_or(ConsoleError::Malformed)?)
                .await?;
            Ok(format!("+{token}\r\n").into_bytes())
        }
        "logout" => {
            visit.log_out();
            Ok(Vec::new())
        }
        _ => {
            let session = visit.resume()?;
            run(
                &port.server,
                session,
                &read_commands(request, body, MAX_BYTES).await?,
            )
            .await
        }
    }
}

async fn read_commands(
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
    limit: usize,
) -> Result<Vec<Arguments>, ConsoleError> {
    let length = request
        .header("content-length")
        .and_then(|it| it.parse::<u64>().ok());
    let length = length.ok_or(ConsoleError::Malformed)?;
    if length > limit as u64 {
        return Err(ConsoleError::TooLarge);
    }
    let mut input = Vec::new();
    let _ = timeout(
        ADMIN_REQUEST_TIMEOUT,
        body.take(length).read_to_end(&mut input),
    )
    .await;
    if input.len() as u64 != length {
        return Err(ConsoleError::Malformed);
    }
    let (mut input, mut commands) = (BytesMut::from(Bytes::from(input)), Vec::new());
    let mut decoder = Decoder::new(Limits {
        max_bulk: limit,
        authenticated: limit > MAX_LOGIN_BYTES,
        ..Limits::default()
    });
    while !input.is_empty() {
        let command = decoder
            .decode(&mut input)
            .ok()
            .flatten()
            .filter(|_| commands.len() < MAX_COMMANDS_PER_POST);
        commands.push(command.ok_or(ConsoleError::Malformed)?);
    }
    Ok(commands)
}

/// Sends commands through a client connection within this process, and returns their replies, followed by that of `QUIT`.
async fn run(
    server: &Arc<Server>,
    session: Session,
    commands: &[Arguments],
) -> Result<Vec<u8>, ConsoleError> {
    let mut requests = BytesMut::new();
    for command in commands {
        if !command
            .first()
            .is_some_and(|name| COMMANDS.iter().any(|it| name == it))
        {
            return Err(ConsoleError::Malformed);
        }
        encode_command(
            &Vec::from_iter(command.iter().map(|it| &it[..])),
            &mut requests,
        );
    }
    encode_command(&[b"QUIT"], &mut requests);
    if server.is_full() {
        return Err(ConsoleError::Full);
    }
    let exchange = async {
        let (mut ours, theirs) = UnixStream::pair()?;
        server
            .clone()
            .serve(Stream::Unix(theirs), Requirement::No, session);
        ours.write_all(&requests).await?;
        let mut replies = Vec::new();
        ours.take(MAX_BYTES as u64 + 1)
            .read_to_end(&mut replies)
            .await?;
        io::Result::Ok(replies)
    };
    match timeout(CONSOLE_CALL_TIMEOUT, exchange).await {
        Ok(Ok(replies)) if replies.len() > MAX_BYTES => Err(ConsoleError::TooLarge),
        Ok(Ok(replies)) => Ok(replies),
        _ => Err(ConsoleError::NoReply),
    }
}

//! The console on the admin port: a page that is an ordinary client.
//!
//! The page posts commands in RESP, and each post runs as a client connection of the user who has [logged in](sign_in). So ACLs,
//! renamed commands, pauses and limits apply as on the client port, and the console has no way to data of its own.

mod calls;
mod sign_in;

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::io::AsyncRead;

pub(super) use self::calls::ConsoleCalls;
use self::calls::{MAX_POST_BYTES, read_login};
pub(super) use self::sign_in::ConsoleLogins;
use self::sign_in::{TOKEN_HEADER, Visit};
use super::AdminPort;
use super::http::{HttpRequest, Status, response_with_headers};
use super::lobby::Guest;
use redynamo_base::program::BuildInfo;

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
    "chart.js": SCRIPT,
    "change.js": SCRIPT,
    "consoles.js": SCRIPT,
    "backups.js": SCRIPT,
    "history.js": SCRIPT,
    "usage.js": SCRIPT,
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
        "Without a password, the console serves only this node's own machine, at localhost and without a proxy. Log in as a user that has a password, set requirepass, or use an SSH tunnel."
    )]
    NotLocal,
    #[error("The console takes no requests from other sites.")]
    OtherSite,
    #[error("This node serves clients only with {0}, so it does not serve the console here.")]
    WeakerThanClientPort(&'static str),
    #[error("The console does not send this request.")]
    Malformed,
    #[error("This is more than the console can handle at once ({} MB). Use redis-cli.", MAX_POST_BYTES >> 20)]
    TooLarge,
    #[error("This user may not read or write keys.")]
    NoRightToKeys,
    #[error("The console has no memory for this now. Try again, or use redis-cli.")]
    NoMemory,
    #[error("This node is starting.")]
    Starting,
    #[error("This node has reached maxclients.")]
    Full,
    #[error("The command got no reply. It may or may not have been done.")]
    NoReply,
}

impl ConsoleError {
    fn status(&self, request: &HttpRequest) -> Status {
        match self {
            // The page gets no 401, which would make the browser forget its Basic login at a proxy.
            Self::NoLogin | Self::Expired | Self::WrongPassword => {
                match request.header(TOKEN_HEADER) {
                    Some(_) => Status::Forbidden,
                    None => Status::Unauthorized,
                }
            }
            Self::NotLocal
            | Self::OtherSite
            | Self::WeakerThanClientPort(_)
            | Self::NoRightToKeys => Status::Forbidden,
            Self::Malformed => Status::BadRequest,
            Self::TooLarge => Status::BodyTooLarge,
            Self::Starting | Self::Full | Self::NoMemory | Self::NoReply => Status::Unavailable,
        }
    }

    /// Returns the header that tells the page that the refusal is not a proxy's, and whether a login would help.
    fn header(&self) -> &'static str {
        match self {
            Self::NoLogin => "X-Redynamo-Refusal: first-login\r\n",
            Self::Expired | Self::WrongPassword | Self::NotLocal => "X-Redynamo-Refusal: login\r\n",
            _ => "X-Redynamo-Refusal: other\r\n",
        }
    }
}

/// Returns the response to a request, or `None` if it is not for the console.
pub(super) async fn answer(
    port: &AdminPort,
    client: HttpClient,
    guest: &Guest,
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
) -> Option<Bytes> {
    let name = match request.path {
        _ if !port.server.settings().config().console => return None,
        "/" => "index.html",
        path => path.strip_prefix("/console/")?,
    };
    match (request.method, name) {
        ("GET" | "HEAD", _) => file(name)
            .map(|(kind, text)| respond(request, Status::Ok, kind, "", text.as_bytes()).into()),
        ("POST", "login" | "logout" | "call") => {
            let response = post(port, client, guest, name, request, body).await;
            Some(response.unwrap_or_else(|error| {
                let (status, text) = (error.status(request), error.to_string());
                respond(request, status, TEXT, error.header(), text.as_bytes()).into()
            }))
        }
        _ => None,
    }
}

fn respond(
    request: &HttpRequest,
    status: Status,
    kind: &str,
    header: &str,
    body: &[u8],
) -> Vec<u8> {
    let headers = format!("Content-Type: {kind}\r\n{header}{POLICY}");
    response_with_headers(status, &headers, body, request.method == "HEAD")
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
    guest: &Guest,
    action: &str,
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
) -> Result<Bytes, ConsoleError> {
    let visit = Visit::admit(port, client, request)?;
    let ok = |body: &[u8]| respond(request, Status::Ok, RESP, "", body);
    match action {
        "login" => {
            let token = visit.log_in(&read_login(request, body).await?).await?;
            Ok(ok(format!("+{token}\r\n").as_bytes()).into())
        }
        "logout" => {
            visit.log_out();
            Ok(ok(b"").into())
        }
        _ => {
            let (calls, session) = (&port.console_calls, visit.resume()?);
            let (replies, share) = calls
                .run(&port.server, session, guest, request, body)
                .await?;
            Ok(share.attach(ok(&replies)))
        }
    }
}

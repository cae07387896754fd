//! What all nodes of a cluster say of themselves and of each other, asked at once: what `status`, `top` and `doctor` show.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rustls::ClientConfig;
use tokio::task::spawn_blocking;

use super::client::{NodeClient, field, items, text};
use crate::config::Config;
use crate::peer::Objection;
use crate::resp::Reply;
pub use crate::server::observe::survey::{Own, Survey, SurveyedNode};
use crate::tls::{self, TlsError};

/// How long a node may take for an answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Settings that `doctor` compares.
const SETTINGS: &str = "*";

/// The node that the command line connects to, and how.
#[derive(Debug, Clone, Default)]
pub struct Entrance {
    /// `host:port` of a node, or the path of its Unix socket, which has a slash.
    pub address: String,
    /// The user to log in as; none for `default`.
    pub user: Option<String>,
    /// Its password.
    pub password: Option<String>,
    /// How TLS is spoken, if it is.
    pub tls: Option<Arc<ClientConfig>>,
}

impl Entrance {
    /// The node of these settings, with TLS if they have a port for it or if it is `wanted`.
    pub fn of(config: &Config, wanted: bool) -> Result<Entrance, TlsError> {
        let address = config.tls_address();
        let mut entrance = Entrance {
            tls: (wanted || address.is_some())
                .then(|| tls::for_command_line(&config.tls))
                .transpose()?,
            address: address.unwrap_or_else(|| config.client_address()),
            user: None,
            password: config
                .requirepass
                .as_ref()
                .map(|password| password.as_str().to_owned()),
        };
        if let Some(path) = config
            .unix_socket
            .as_ref()
            .filter(|_| !config.has_client_port())
        {
            entrance.use_socket(path);
        }
        Ok(entrance)
    }

    /// Connects to a Unix socket instead.
    pub fn use_socket(&mut self, path: &Path) {
        self.address = Path::new(".").join(path).display().to_string();
    }

    /// The way into another node of the cluster.
    pub fn at(&self, node: &SurveyedNode) -> Entrance {
        let address = if self.tls.is_some() && !node.tls_address.is_empty() {
            &node.tls_address
        } else if node.address.ends_with(":0") {
            // A node without a port is alone.
            &self.address
        } else {
            &node.address
        };
        Entrance {
            address: address.clone(),
            ..self.clone()
        }
    }
}

impl Survey {
    /// Asks the first node for the members, and then surveys each of them.
    ///
    /// # Errors
    /// The first node does not answer.
    pub async fn make(entrance: &Entrance) -> io::Result<Survey> {
        let at = Instant::now();
        let first = entrance.clone();
        let members = spawn_blocking(move || connect(&first)?.ask(&["DYNAMO.NODES"])).await??;
        let asked = items(&members).iter().map(SurveyedNode::of).map(|node| {
            let (entrance, member) = (entrance.at(&node), node.clone());
            async move {
                let own = spawn_blocking(move || ask(&entrance, &member))
                    .await
                    .map_err(io::Error::other)
                    .flatten();
                SurveyedNode {
                    own: own.map_err(|error| error.to_string()),
                    ..node
                }
            }
        });
        let mut nodes = join_all(asked).await;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Survey { at, nodes })
    }
}

pub(super) fn connect(entrance: &Entrance) -> io::Result<NodeClient> {
    let client = NodeClient::connect(entrance, TIMEOUT);
    client.map_err(|error| {
        let refuses = if error.kind() == io::ErrorKind::PermissionDenied {
            "refuses"
        } else {
            "does not answer"
        };
        io::Error::new(
            error.kind(),
            format!("{} {refuses}: {error}", entrance.address),
        )
    })
}

/// Connects to a member. Fails if another node has taken its address: see rule 15 (identity).
pub(super) fn connect_to(entrance: &Entrance, member: &SurveyedNode) -> io::Result<NodeClient> {
    let mut client = connect(&entrance.at(member))?;
    check_identity(&client.ask(&["DYNAMO.NODES"])?, member)?;
    Ok(client)
}

/// Checks that this reply to `DYNAMO.NODES` is that of `member`.
fn check_identity(members: &Reply, member: &SurveyedNode) -> io::Result<()> {
    let is_itself = |node: &&Reply| *field(node, "myself") == Reply::Bool(true);
    match items(members).iter().find(is_itself).map(SurveyedNode::of) {
        Some(found) if found.id == member.id => Ok(()),
        Some(found) => Err(io::Error::other(Objection::OtherMember(found.name))),
        None => Err(io::Error::other(Objection::Unidentified)),
    }
}

fn ask(entrance: &Entrance, member: &SurveyedNode) -> io::Result<Own> {
    let mut client = NodeClient::connect(entrance, TIMEOUT)?;
    let info = client.ask(&["INFO", "everything"])?;
    let settings = client.ask(&["CONFIG", "GET", SETTINGS])?;
    let members = client.ask(&["DYNAMO.NODES"])?;
    check_identity(&members, member)?;
    let hot = client.ask(&["DYNAMO.HOT"])?;
    let hot_keys = items(&hot).iter().map(|pair| match items(pair) {
        [key, Reply::Double(rate)] => (text(key), *rate),
        _ => (String::new(), 0.0),
    });
    Ok(Own {
        hot_keys: hot_keys.collect(),
        ..Own::of(&info, &settings, &members)
    })
}

//! What all nodes of a cluster say of themselves and of each other, asked at once: what `status`, `top` and `doctor` show.

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::task::spawn_blocking;

use super::client::{Client, items, text};
use crate::config::Config;
use crate::resp::Reply;
pub use crate::server::survey::{Node, Own, Survey};

/// How long a node may take for an answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Settings that `doctor` compares.
const SETTINGS: &str = "*";

/// Where to begin to ask, and how.
#[derive(Debug, Clone)]
pub struct Entrance {
    /// `host:port` of a node.
    pub address: String,
    /// What clients must say.
    pub password: Option<String>,
}

impl Entrance {
    /// The node of these settings; `otherwise` is the password if they have none.
    pub fn of(config: &Config, otherwise: Option<String>) -> Entrance {
        let password = config.requirepass.as_ref().map(|password| password.as_str().to_owned()).or(otherwise);
        Entrance { address: config.client_address(), password }
    }
}

impl Survey {
    /// Asks the first node who is there, and then everybody.
    ///
    /// # Errors
    /// The first node does not answer.
    pub async fn make(entrance: &Entrance) -> io::Result<Survey> {
        let (at, first) = (Instant::now(), entrance.clone());
        let members = spawn_blocking(move || connect(&first)?.ask(&["DYNAMO.NODES"])).await??;
        let asked = items(&members).iter().map(Node::of).map(|node| {
            let entrance = Entrance { address: node.address.clone(), ..entrance.clone() };
            async move {
                let own = spawn_blocking(move || ask(&entrance)).await.map_err(io::Error::other).flatten();
                Node { own: own.map_err(|error| error.to_string()), ..node }
            }
        });
        let mut nodes = join_all(asked).await;
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Survey { at, nodes })
    }
}

pub(super) fn connect(entrance: &Entrance) -> io::Result<Client> {
    let client = Client::connect(&entrance.address, entrance.password.as_deref(), PATIENCE);
    client.map_err(|error| {
        let refuses = if error.kind() == io::ErrorKind::PermissionDenied { "refuses" } else { "does not answer" };
        io::Error::new(error.kind(), format!("{} {refuses}: {error}", entrance.address))
    })
}

fn ask(entrance: &Entrance) -> io::Result<Own> {
    let mut client = Client::connect(&entrance.address, entrance.password.as_deref(), PATIENCE)?;
    let info = client.ask(&["INFO", "everything"])?;
    let (settings, members) = (client.ask(&["CONFIG", "GET", SETTINGS])?, client.ask(&["DYNAMO.NODES"])?);
    let hot = client.ask(&["DYNAMO.HOT"])?;
    let hot_keys = items(&hot).iter().map(|pair| match items(pair) {
        [key, Reply::Double(rate)] => (text(key), *rate),
        _ => (String::new(), 0.0),
    });
    Ok(Own { hot_keys: hot_keys.collect(), ..Own::of(&info, &settings, &members) })
}

//! How a link between nodes is protected, and whether the settings still want it so.
//!
//! `tls-cluster` and the secret change while nodes run. The side that dialled then makes a better connection before it
//! leaves the old one; the side that accepted ends a connection that no longer counts, after time enough for that.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::base::timeouts::server::OUTDATED_LINK_GRACE;
use crate::config::{Requirement, Secret, Settings};
use crate::peer::handshake::LinkSecret;
use crate::tls::Tls;

/// How often a link is compared with the settings.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What a link was made with.
#[derive(Clone, PartialEq)]
pub struct Protection {
    /// Whether it is encrypted.
    pub tls: bool,
    /// The secret that both sides proved.
    pub secret: LinkSecret,
}

/// What links are to be made with.
#[derive(Clone)]
pub struct LinkPolicy {
    pub settings: Arc<Settings>,
    pub tls: Arc<Tls>,
}

impl LinkPolicy {
    /// `tls-cluster`.
    pub fn encryption(&self) -> Requirement {
        self.settings.config().tls.cluster
    }

    /// The secret that this node proves to those that dial it.
    pub fn secret(&self) -> LinkSecret {
        LinkSecret::derive(
            self.settings
                .config()
                .cluster_secret
                .as_ref()
                .map_or("", Secret::as_str)
                .as_bytes(),
        )
    }

    /// All secrets that count.
    pub fn secrets(&self) -> Vec<LinkSecret> {
        let config = self.settings.config();
        let alternate = config
            .alternate_secret
            .iter()
            .map(|secret| LinkSecret::derive(secret.as_str().as_bytes()));
        alternate.chain([self.secret()]).collect()
    }

    /// Whether no other connection could be a better one.
    pub fn prefers(&self, link: &Protection) -> bool {
        (link.tls || self.encryption() == Requirement::No) && link.secret == self.secret()
    }

    /// Resolves, with the reason, a while after a link has ceased to count.
    pub async fn revokes(&self, link: &Protection) -> io::Error {
        let counts = || {
            (link.tls || self.encryption() != Requirement::Yes)
                && self.secrets().contains(&link.secret)
        };
        let mut overdue = Duration::ZERO;
        while overdue < OUTDATED_LINK_GRACE {
            sleep(CHECK_INTERVAL).await;
            overdue = if counts() {
                Duration::ZERO
            } else {
                overdue + CHECK_INTERVAL
            };
        }
        io::Error::new(
            ErrorKind::PermissionDenied,
            "tls-cluster or cluster-secret has changed",
        )
    }
}

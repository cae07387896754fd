//! Checks that open peer connections still meet the current TLS and cluster secret settings.
//!
//! `tls-cluster` and the secret can change at run time. The connecting side then opens a new connection before closing the old
//! one. The accepting side closes a non-compliant connection after a grace period.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use redynamo_base::timeouts::server::OUTDATED_LINK_GRACE;
use redynamo_config::{Requirement, Secret, Settings};
use redynamo_peer::handshake::LinkSecret;
use redynamo_tls::Tls;

/// How often a link is checked against the TLS and secret settings.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The encryption and secret that a peer connection uses.
#[derive(Clone, PartialEq)]
pub(crate) struct Protection {
    pub(crate) tls: bool,
    /// The secret with which both sides authenticated.
    pub(crate) secret: LinkSecret,
}

/// The TLS and secret settings for peer links.
#[derive(Clone)]
pub struct LinkPolicy {
    pub settings: Arc<Settings>,
    pub(crate) tls: Arc<Tls>,
}

impl LinkPolicy {
    /// Returns the value of `tls-cluster`.
    pub(crate) fn encryption(&self) -> Requirement {
        self.settings.config().tls.cluster
    }

    /// Returns the secret used to authenticate incoming peer connections.
    pub(crate) fn secret(&self) -> LinkSecret {
        let config = self.settings.config();
        let secret = config.cluster_secret.as_ref().map_or("", Secret::as_str);
        LinkSecret::derive(secret.as_bytes())
    }

    /// Returns the accepted secrets: the alternate one, if set, and the primary one.
    pub(crate) fn secrets(&self) -> Vec<LinkSecret> {
        let config = self.settings.config();
        let alternate = config
            .alternate_secret
            .iter()
            .map(|secret| LinkSecret::derive(secret.as_str().as_bytes()));
        alternate.chain([self.secret()]).collect()
    }

    /// Returns whether `link` already uses the preferred encryption and the primary secret.
    pub(crate) fn is_preferred(&self, link: &Protection) -> bool {
        (link.tls || self.encryption() == Requirement::No) && link.secret == self.secret()
    }

    /// Waits until the TLS or cluster secret settings have disallowed the peer connection `link` for [`OUTDATED_LINK_GRACE`].
    /// Returns the error with which to close it.
    pub(crate) async fn wait_until_disallowed(&self, link: &Protection) -> io::Error {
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

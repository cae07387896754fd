//! A connection to a node of the other site.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, select_ok};
use tokio::time::{Duration, sleep};

use super::messages::{SiteAnswer, SiteFacts, SiteRequest};
use super::{SiteError, SiteResult, Sites};
use redynamo_base::wire::Wire;
use redynamo_cluster::SiteContact;

/// How long an address has to itself, before the next is tried beside it.
const HEAD_START: Duration = Duration::from_millis(250);

/// Opens connections to the client port of other nodes. The server has the certificates, and outlives the node.
pub trait SiteDialer: Send + Sync {
    /// Connects and logs in.
    fn connect<'a>(
        &'a self,
        address: &'a str,
        contact: &'a SiteContact,
    ) -> BoxFuture<'a, SiteResult<Box<dyn SiteConnection>>>;
}

pub trait SiteConnection: Send {
    /// Passes a message to [`Sites::answer`] at the other end. Fails once that has been silent for a few seconds.
    fn call(&mut self, message: Bytes) -> BoxFuture<'_, SiteResult<Bytes>>;
}

/// A connection to the other site, which notes the role of that in each answer.
pub(super) struct OtherSite<'a> {
    sites: &'a Sites,
    connection: Box<dyn SiteConnection>,
    pub(super) facts: SiteFacts,
}

impl Sites {
    /// Connects to the first node that answers, whichever cluster that belongs to.
    pub(super) async fn dial(&self, contact: &SiteContact) -> SiteResult<OtherSite<'_>> {
        self.dial_if(contact, |_| true).await
    }

    pub(super) async fn dial_linked_site(&self) -> SiteResult<OtherSite<'_>> {
        let (link, own) = (self.required_link()?, self.own_facts().cluster);
        let is_meant = |it: &SiteFacts| it.cluster == link.other && it.is_linked_to(own);
        self.dial_if(&link.contact.1, is_meant).await
    }

    async fn dial_if(
        &self,
        contact: &SiteContact,
        is_meant: impl Fn(&SiteFacts) -> bool + Sync,
    ) -> SiteResult<OtherSite<'_>> {
        let dialer = self.dialer.get().and_then(Weak::upgrade);
        let (dialer, is_meant) = (&dialer.ok_or(SiteError::NotRunning)?, &is_meant);
        let tries = contact.addresses.iter().zip(0..).map(|(address, place)| {
            async move {
                sleep(HEAD_START * place).await;
                let mut other = OtherSite {
                    sites: self,
                    connection: dialer.connect(address, contact).await?,
                    facts: self.own_facts(),
                };
                other.ask(SiteRequest::Hello).await?;
                is_meant(&other.facts)
                    .then_some(other)
                    .ok_or(SiteError::Stranger)
            }
            .boxed()
        });
        let tries = Vec::from_iter(tries);
        if tries.is_empty() {
            return Err(SiteError::Stranger);
        }
        Ok(select_ok(tries).await?.0)
    }
}

impl OtherSite<'_> {
    pub(super) async fn ask(&mut self, request: SiteRequest) -> SiteResult<SiteAnswer> {
        let message = (self.sites.own_facts(), request).to_bytes();
        self.sites
            .sent_bytes
            .fetch_add(message.len() as u64, Ordering::Relaxed);
        let answer = self.connection.call(message).await?;
        self.sites
            .received_bytes
            .fetch_add(answer.len() as u64, Ordering::Relaxed);
        let (facts, answer) = <(SiteFacts, SiteAnswer)>::from_bytes(answer)?;
        self.facts = facts;
        self.sites.observe(&self.facts).await;
        match answer {
            SiteAnswer::Refused { why } => Err(SiteError::Refused(why)),
            answer => Ok(answer),
        }
    }
}

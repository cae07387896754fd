//! What operators can do with a link. Each order makes its checks before it changes anything.

use tokio::time::{Instant, sleep, timeout};

use super::link_record::{self, ProgressWriter};
use super::messages::SiteRequest;
use super::{LinkState, SiteError, SiteResult, Sites};
use redynamo_base::history::log_event;
use redynamo_base::id::Db;
use redynamo_base::timeouts::node::{HOME_MOVE, LINK_LAG, SITE_CHECK};
use redynamo_cluster::{SiteContact, SiteLink, SiteRole};
use redynamo_executor::export::ClusterCopy;

/// How often an order tries to change the record, which the following node changes with each batch.
const RECORD_TRIES: usize = 20;
/// A change of coordinators at either site interrupts a merge.
const MERGE_TRIES: usize = 5;

impl Sites {
    /// Makes this site follow another, which reaches it at `back` with the same login. Between linked sites, it changes only the
    /// addresses and the login.
    pub async fn add_link(&self, contact: SiteContact, mut back: Vec<String>) -> SiteResult<()> {
        let mut other = self.dial(&contact).await?;
        self.check_may_link(&other.facts)?;
        let (executor, existing) = (&self.core.executor, self.link());
        if existing.is_some() && !other.facts.is_linked_to(self.own_facts().cluster) {
            return Err(SiteError::Stranger);
        }
        // Rows that were deleted here would never arrive again, since their dots stay in the clocks.
        if existing.is_none()
            && ClusterCopy::take(executor)
                .await?
                .positions
                .keys()
                .any(|it| it.db != Db::OWN)
        {
            return Err(SiteError::NotEmpty);
        }
        if back.is_empty() {
            back = self.own_addresses(contact.tls);
        }
        let back = SiteContact {
            addresses: back,
            ..contact.clone()
        };
        other.ask(SiteRequest::Add { back }).await?;
        let link = match existing {
            Some(link) => link,
            None => {
                self.change_record(|record| {
                    (
                        record.is_partial,
                        record.epoch,
                        record.home_epoch,
                        record.moment_ms,
                    ) = (true, 0, 0, None);
                    Ok(())
                })
                .await?;
                log_event!(info, Link, "This site follows another from now on");
                SiteLink {
                    added: self.next_epoch(),
                    other: other.facts.cluster,
                    epoch: other.facts.epoch,
                    role: SiteRole::Following,
                    contact: Default::default(),
                    partial_changes: 1,
                    shared: Vec::new(),
                }
            }
        };
        self.announce_contact(link, contact).await;
        Ok(())
    }

    /// Makes this site the home. Unless `force` is set, the other first stops its writes and sends the last of them.
    pub async fn take_home(&self, force: bool) -> SiteResult<()> {
        if self.required_link()?.role == SiteRole::Home {
            return Ok(());
        }
        if force {
            return self.take_home_by_force().await;
        }
        // A link that has lost a request notices that only now, and then catches up at once.
        let deadline = Instant::now() + LINK_LAG;
        while !self.is_up_to_date().await? {
            if Instant::now() >= deadline {
                return Err(SiteError::Behind);
            }
            sleep(LINK_LAG / 20).await;
        }
        let home = self.dial_linked_site().await;
        let mut home = home.map_err(|why| SiteError::HomeSilent(Box::new(why)))?;
        home.ask(SiteRequest::Yield).await?;
        let is_home = || self.core.executor.site().is_writable();
        let moved = timeout(HOME_MOVE, self.wait_until(is_home)).await;
        moved.map_err(|_| SiteError::MoveUnfinished)
    }

    async fn is_up_to_date(&self) -> SiteResult<bool> {
        let record = link_record::read_record(&self.core.executor).await?;
        let now_ms = self.core.env.now_ms();
        let is_recent = |ms| u128::from(now_ms.saturating_sub(ms)) <= LINK_LAG.as_millis();
        Ok(!record.is_partial
            && record.epoch == self.own_facts().epoch
            && record.moment_ms.is_some_and(is_recent))
    }

    async fn take_home_by_force(&self) -> SiteResult<()> {
        let epoch = self.next_epoch();
        self.change_record(|record| {
            record.home_epoch = epoch;
            (!record.is_partial).then_some(()).ok_or(SiteError::Partial)
        })
        .await?;
        log_event!(warn, Link, "This site takes the home by force");
        self.announce_home(epoch).await;
        self.tell_other_site().await;
        Ok(())
    }

    /// Lets both sites write a database from now on.
    pub async fn share(&self, db: Db) -> SiteResult<()> {
        let mut link = self.required_link()?;
        if u16::from(db.0) >= self.core.options.databases {
            return Err(SiteError::NoSuchDatabase(db.0));
        }
        // The state of a link that has just been added or moved takes a moment to be known.
        let in_step = async {
            while self
                .fresh_status()
                .await
                .is_none_or(|it| it.state != LinkState::Following)
            {
                sleep(LINK_LAG / 20).await;
            }
        };
        timeout(LINK_LAG, in_step)
            .await
            .map_err(|_| SiteError::NotInStep)?;
        let mut other = self.dial_linked_site().await?;
        if link.share(&[db]) {
            log_event!(info, Link, "Both sites write database {} from now on", db.0);
            self.announce_link(link).await;
        }
        // Every message names the shared databases.
        other.ask(SiteRequest::Hello).await.map(drop)
    }

    /// Merges into the home what only the other site has, after which that follows again.
    pub async fn merge_other_site(&self) -> SiteResult<()> {
        if self.required_link()?.role != SiteRole::Home {
            return Err(SiteError::NotHome);
        }
        let mut tries = 1..MERGE_TRIES;
        while let Err(error) = self.merge_once().await {
            tries.next().ok_or(error)?;
            sleep(SITE_CHECK / 2).await;
        }
        log_event!(info, Link, "The changes of the other site were merged");
        Ok(())
    }

    /// Ends the link, after which this site accepts writes. Unless `force` is set, it must not be partial.
    pub async fn remove_link(&self, force: bool) -> SiteResult<()> {
        let mut link = self.required_link()?;
        let follows = link.role != SiteRole::Home;
        if follows
            && !force
            && link_record::read_record(&self.core.executor)
                .await?
                .is_partial
        {
            return Err(SiteError::Partial);
        }
        let contact = std::mem::take(&mut link.contact.1);
        link.advance_to(self.next_epoch(), SiteRole::Unlinked);
        log_event!(info, Link, "The link to the other site was removed");
        // The password is no longer needed.
        self.announce_contact(link, SiteContact::default()).await;
        if follows {
            self.change_record(|_| Ok(())).await?;
        }
        let _ = timeout(SITE_CHECK, self.dial(&contact)).await;
        Ok(())
    }

    async fn tell_other_site(&self) {
        let _ = timeout(SITE_CHECK / 4, self.dial_linked_site()).await;
    }

    /// Changes the record, which also ends the steps of the following node.
    async fn change_record(
        &self,
        change: impl Fn(&mut link_record::LinkRecord) -> SiteResult<()>,
    ) -> SiteResult<()> {
        let mut stored = Ok(());
        for _ in 0..RECORD_TRIES {
            let mut progress = ProgressWriter::open(&self.core.executor).await?;
            change(&mut progress.record)?;
            stored = progress.store().await;
            if stored.is_ok() {
                break;
            }
        }
        stored
    }
}

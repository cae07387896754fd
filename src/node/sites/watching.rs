//! Every node asks the other site for its role once a second, and keeps what operators are shown.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::{Duration, Instant, sleep, timeout};

use super::dialing::OtherSite;
use super::messages::{SiteAnswer, SiteRequest};
use super::{SiteError, SiteResult, Sites, link_record};
use redynamo_base::sort::map_of;
use redynamo_base::timeouts::node::{LINK_LAG, SITE_CHECK};
use redynamo_cluster::{SiteContact, SiteLink, SiteRole};
use redynamo_replication::shared::site::MergedSoFar;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// What this node last learned of both sites.
#[derive(Default)]
pub(super) struct Observed {
    own: ReceiverState,
    other: ReceiverState,
    /// Why the other site does not answer this node.
    silence: Option<String>,
    since: Option<Instant>,
}

/// How far a site has merged the other's batches.
#[derive(Default)]
struct ReceiverState {
    /// How far it was behind, and when.
    age: Option<(Duration, Instant)>,
    is_partial: bool,
    problem: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    Following,
    /// The follower has a part of a batch, and serves no reads.
    Partial,
    /// The sites reach each other, but the follower's last batch is old.
    Behind,
    /// This node does not reach the other site.
    Cut,
    /// The home has stopped its writes, and the follower has yet to take over.
    Moving,
}

impl LinkState {
    pub fn name(self) -> &'static str {
        match self {
            LinkState::Following => "following",
            LinkState::Partial => "partial",
            LinkState::Behind => "behind",
            LinkState::Cut => "cut",
            LinkState::Moving => "moving",
        }
    }
}

#[derive(Debug, Clone)]
pub struct LinkStatus {
    pub link: SiteLink,
    pub state: LinkState,
    /// The age of the home's state that the follower has, or of the follower's shared databases at the home if that is more;
    /// `None` if this node knows of none.
    pub lag: Option<Duration>,
    /// How long this node has known of the link.
    pub watched_for: Duration,
    /// Empty if there is none.
    pub problem: String,
}

impl ReceiverState {
    fn new(age_ms: Option<u64>, is_partial: bool, problem: String) -> ReceiverState {
        let age = age_ms.map(|it| (Duration::from_millis(it), Instant::now()));
        ReceiverState {
            age,
            is_partial,
            problem,
        }
    }

    /// An age is taken as current until the next is overdue.
    fn lag(&self) -> Option<Duration> {
        let (age, at) = self.age?;
        Some(age + at.elapsed().saturating_sub(WATCH_INTERVAL * 3 / 2))
    }
}

impl Sites {
    /// Returns `None` without a link.
    pub fn status(&self) -> Option<LinkStatus> {
        let (link, observed) = (self.link()?, self.observed.lock());
        let (follower, home) = if link.role == SiteRole::Home {
            (&observed.other, &observed.own)
        } else {
            (&observed.own, &observed.other)
        };
        let back = if link.shared.is_empty() {
            Some(Duration::ZERO)
        } else {
            home.lag()
        };
        let lag = follower
            .lag()
            .zip(back)
            .map(|(there, back)| there.max(back));
        let state = if observed.silence.is_some() {
            LinkState::Cut
        } else if link.role <= SiteRole::Yielded {
            LinkState::Moving
        } else if follower.is_partial {
            LinkState::Partial
        } else if lag.is_some_and(|it| it <= LINK_LAG) && link.role != SiteRole::Deposed {
            LinkState::Following
        } else {
            LinkState::Behind
        };
        let problem = observed.silence.as_ref().unwrap_or(&follower.problem);
        let problem = if state == LinkState::Following {
            String::new()
        } else {
            problem.clone()
        };
        let watched_for = observed.since.map(|it| it.elapsed()).unwrap_or_default();
        Some(LinkStatus {
            link,
            state,
            lag,
            watched_for,
            problem,
        })
    }

    /// Like [`Sites::status`], after a follower has read how far it is.
    pub async fn fresh_status(&self) -> Option<LinkStatus> {
        let _ = self.observe_own_progress().await;
        self.status()
    }

    /// Returns the bytes that this node has sent to other sites, and received from them.
    pub fn traffic(&self) -> [u64; 2] {
        [&self.sent_bytes, &self.received_bytes].map(|it| it.load(Ordering::Relaxed))
    }

    /// Waits briefly to hear whether the other site has taken the home while this node was down.
    pub async fn check_other_site(&self) {
        if self.link().is_some_and(|it| it.role == SiteRole::Home) {
            let _ = timeout(SITE_CHECK, self.dial_linked_site()).await;
        }
    }

    pub(super) fn describe_lag(&self) -> SiteAnswer {
        let addresses = self.link().map(|it| self.own_addresses(it.contact.1.tls));
        let observed = &self.observed.lock().own;
        SiteAnswer::Lag {
            age_ms: observed.lag().map(|it| it.as_millis() as u64),
            is_partial: observed.is_partial,
            problem: observed.problem.clone(),
            addresses: addresses.unwrap_or_default(),
        }
    }

    pub(super) async fn watch_loop(self: Arc<Self>) {
        let mut other = None;
        while !self.core.is_stopping() {
            drop(self.outgoing.lock().take_if(|it| it.is_abandoned()));
            if self.link().is_some() {
                self.observed.lock().since.get_or_insert_with(Instant::now);
                let (_, asked) =
                    tokio::join!(self.observe_own_progress(), self.ask_other_site(&mut other));
                self.observed.lock().silence = asked.err().map(|it| it.to_string());
            } else {
                (other, *self.observed.lock()) = (None, Observed::default());
            }
            sleep(WATCH_INTERVAL).await;
        }
        drop(self.outgoing.lock().take());
    }

    async fn observe_own_progress(&self) -> SiteResult<()> {
        let (executor, site) = (&self.core.executor, self.core.executor.site());
        if site.is_writable() && site.shared().is_empty() {
            return Ok(());
        }
        let record = link_record::read_record(executor).await?;
        let age_ms = record
            .moment_ms
            .map(|it| self.core.env.now_ms().saturating_sub(it));
        self.observed.lock().own = ReceiverState::new(age_ms, record.is_partial, record.problem);
        let mut merged = MergedSoFar::default();
        if !site.shared().is_empty() && record.epoch == self.own_facts().epoch {
            let positions = link_record::read_positions(executor).await?.into_iter();
            merged = MergedSoFar {
                until_ms: record.their_moment_ms,
                clocks: map_of(positions.map(|it| (it.0, it.1.clock))),
            };
        }
        site.note_merged(merged);
        Ok(())
    }

    async fn ask_other_site<'a>(&'a self, kept: &mut Option<OtherSite<'a>>) -> SiteResult<()> {
        let mut answered = None;
        // A connection breaks when its node stops, which says nothing of the site.
        if let Some(mut other) = kept.take() {
            answered = other
                .ask(SiteRequest::Hello)
                .await
                .ok()
                .map(|it| (other, it));
        }
        let own = self.own_facts().cluster;
        let (other, answer) = match answered.filter(|it| it.0.facts.is_linked_to(own)) {
            Some(answered) => answered,
            None => {
                let mut other = self.dial_linked_site().await?;
                let answer = other.ask(SiteRequest::Hello).await?;
                (other, answer)
            }
        };
        let SiteAnswer::Lag {
            age_ms,
            is_partial,
            problem,
            addresses,
        } = answer
        else {
            return Err(SiteError::Misanswered);
        };
        self.observed.lock().other = ReceiverState::new(age_ms, is_partial, problem);
        *kept = Some(other);
        self.learn_addresses(addresses).await;
        Ok(())
    }

    /// Follows the other site's changes of members, if it is reached at an address that it announces. Behind a proxy it is not.
    async fn learn_addresses(&self, addresses: Vec<String>) {
        let Some(link) = self.link() else { return };
        let known = &link.contact.1;
        if known.addresses != addresses && addresses.iter().any(|it| known.addresses.contains(it)) {
            let contact = SiteContact {
                addresses,
                ..known.clone()
            };
            self.announce_contact(link, contact).await;
        }
    }
}

//! What clients may do at a site that is linked to another, and the commands by which it merges batches. See rule 36 (homes).

use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use redynamo_base::wire::Wire;
use redynamo_cluster::{SiteLink, SiteRole};
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::{Group, Handler, Keys, Spec};
use redynamo_commands::{Answer, Call, CommandError};
use redynamo_model::draft::SiteChanges;
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

const WRITABLE: u8 = 0;
const READ_ONLY: u8 = 1;
const LOADING: u8 = 2;

/// Admits the commands of clients.
#[derive(Default)]
pub struct SiteGate {
    access: AtomicU8,
    /// When this node last stopped accepting writes.
    closed_at: Mutex<Option<Instant>>,
}

impl SiteGate {
    pub(super) fn follow(&self, link: Option<&SiteLink>) {
        let access = match link {
            Some(link) if link.role == SiteRole::Following && link.is_partial() => LOADING,
            Some(link) if link.role < SiteRole::Home => READ_ONLY,
            _ => WRITABLE,
        };
        let mut closed_at = self.closed_at.lock();
        if self.access.swap(access, Ordering::SeqCst) == WRITABLE && access != WRITABLE {
            *closed_at = Some(Instant::now());
        }
    }

    #[inline]
    pub fn is_writable(&self) -> bool {
        self.access.load(Ordering::SeqCst) == WRITABLE
    }

    #[inline]
    pub fn is_loading(&self) -> bool {
        self.access.load(Ordering::SeqCst) == LOADING
    }

    #[inline]
    pub fn check_writable(&self) -> Result<(), Obstacle> {
        self.is_writable().then_some(()).ok_or(Obstacle::ReadOnly)
    }

    /// Returns whether this node accepted writes at any time since `time`.
    pub fn was_writable_since(&self, time: Instant) -> bool {
        let closed_at = self.closed_at.lock();
        self.is_writable() || closed_at.is_some_and(|it| time <= it)
    }
}

/// Fails its whole transaction unless the key has this value, or is missing and the value is empty.
pub static EXPECT: Spec = Spec::new(
    ".EXPECT",
    "key value",
    Group::Dynamo,
    Handler::Write(expect_value),
)
.arity(3)
.events(Events::Inner)
.keys(Keys::FIRST);

/// Merges encoded [`SiteChanges`], whose keys follow. There is at least one.
pub static MERGE: Spec = Spec::new(
    ".MERGE",
    "changes key [key ...]",
    Group::Dynamo,
    Handler::Write(merge),
)
.arity(-3)
.events(Events::Inner)
.keys(Keys::Range {
    first: 2,
    last: -1,
    step: 1,
});

fn expect_value(call: &Call, draft: &mut Draft) -> Answer {
    if draft.string_bytes(call.arg(1))?.unwrap_or_default() != call.arg(2) {
        return Err(Fault::Store("another node has taken the link over".into()).into());
    }
    Ok(Reply::ok())
}

/// Every error is a fault, which fails the whole transaction.
fn merge(call: &Call, draft: &mut Draft) -> Answer {
    let changes = SiteChanges::from_bytes(call.arg(1).clone());
    let changes = changes.map_err(|error| Fault::Store(error.to_string()))?;
    changes
        .merge_into(draft, call.arg(2))
        .map_err(CommandError::Fault)?;
    Ok(Reply::ok())
}

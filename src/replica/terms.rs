//! The latest coordinator term that this replica has granted or learned for each partition. See rule 7 (terms). Terms never
//! decrease, even across a restart: a replica that lost a grant would acknowledge a deposed coordinator's writes.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use parking_lot::{Mutex, RwLock};

use super::intake::{AcceptedWrites, WriteAcceptance};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_base::invariant::{check, enforce};
use redynamo_model::Fault;
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Change, CommitTicket, Space, Store, StoreError};

/// The key prefix of stored terms in [`Space::Node`]; the partition number follows.
const PREFIX: &[u8] = b"term";
const PREFIX_END: &[u8] = b"tern";
pub const TERM_KEYS: std::ops::Range<&[u8]> = PREFIX..PREFIX_END;

/// The latest term of every partition.
pub struct TermTable {
    latest: RwLock<Vec<Term>>,
    /// The commit ticket of the latest term change, until [`TermTable::assert_grants_stored`] checks that the change is in the store.
    unaudited: Mutex<Option<CommitTicket>>,
    intake: Arc<WriteAcceptance>,
}

impl TermTable {
    /// Loads the stored terms.
    pub(super) fn open(
        store: &dyn Store,
        partitions: Partitions,
        intake: Arc<WriteAcceptance>,
    ) -> Result<TermTable, StoreError> {
        Ok(TermTable {
            latest: RwLock::new(load_terms(store, partitions)?),
            unaudited: Mutex::default(),
            intake,
        })
    }

    /// Asserts that every term that this node has granted is in the store, since a restart would otherwise forget the grant. Does
    /// nothing until the commit position `committed` has reached the latest grant.
    pub(super) fn assert_grants_stored(
        &self,
        store: &dyn Store,
        partitions: Partitions,
        committed: CommitTicket,
    ) {
        let granted = {
            let terms = self.latest.read();
            let due = self.unaudited.lock().take_if(|ticket| *ticket <= committed);
            due.map(|_| terms.clone())
        };
        if let Some(granted) = granted
            && let Ok(stored) = load_terms(store, partitions)
        {
            for ((partition, granted), stored) in partitions.iter().zip(granted).zip(stored) {
                check!(
                    stored >= granted,
                    "term {granted} of {partition:?} was granted, and {stored} is stored"
                );
            }
        }
    }

    /// Returns the latest term of a partition that is known here; [`Term::NONE`] before the first.
    #[inline]
    pub fn latest(&self, partition: Partition) -> Term {
        let known = self.latest.read().get(usize::from(partition.0)).copied();
        known.unwrap_or(Term::NONE)
    }

    /// Grants each claim unless a later term is known, skipping unknown partitions. Returns the partitions' latest terms,
    /// including those just granted, and a commit ticket to wait for before responding. A claim of [`Term::NONE`] is only a
    /// query, and succeeds even while the store refuses writes.
    pub fn grant_terms(
        &self,
        claims: &[(Partition, Term)],
    ) -> Result<(Vec<(Partition, Term)>, CommitTicket), Fault> {
        let submitted = self.store_newer_terms(claims)?;
        let terms = self.latest.read();
        let known = |(partition, _): &(Partition, Term)| {
            Some((*partition, *terms.get(usize::from(partition.0))?))
        };
        // Return a ticket to wait for even if no term changed: an earlier grant of the same term may not be committed yet.
        let ticket = submitted.unwrap_or_else(|| self.intake.last_submitted_ticket());
        Ok((claims.iter().filter_map(known).collect(), ticket))
    }

    /// Records a term that a peer uses. Returns `None` if it is no later than the known one.
    pub fn adopt_term_if_newer(
        &self,
        partition: Partition,
        term: Term,
    ) -> Result<Option<CommitTicket>, Fault> {
        if term <= self.latest(partition) {
            Ok(None)
        } else {
            self.store_newer_terms(&[(partition, term)])
        }
    }

    fn store_newer_terms(
        &self,
        claims: &[(Partition, Term)],
    ) -> Result<Option<CommitTicket>, Fault> {
        if claims.iter().all(|(_, term)| *term == Term::NONE) {
            return Ok(None);
        }
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        // Hold the lock while submitting, so that terms are stored in ascending order.
        let mut terms = self.latest.write();
        let later = |(partition, term): &&(Partition, Term)| {
            terms
                .get(usize::from(partition.0))
                .is_some_and(|known| known < term)
        };
        let mut news: Vec<(Partition, Term)> = claims.iter().filter(later).copied().collect();
        // Sort the claims, so that if a partition has several, the highest term is written last and overwrites the others.
        news.sort_unstable();
        if news.is_empty() {
            return Ok(None);
        }
        for (partition, term) in &news {
            let known = terms.get(usize::from(partition.0));
            enforce!(
                known.is_some_and(|known| known < term),
                "the term of {partition:?} decreased from {known:?} to {term:?}"
            );
        }
        let ticket = self
            .intake
            .submit(news.iter().map(term_to_store_change), &[])?;
        *self.unaudited.lock() = Some(ticket);
        for (partition, term) in news {
            if let Some(known) = terms.get_mut(usize::from(partition.0)) {
                *known = term;
            }
        }
        Ok(Some(ticket))
    }
}

fn load_terms(store: &dyn Store, partitions: Partitions) -> Result<Vec<Term>, StoreError> {
    let mut terms = vec![Term::NONE; usize::from(partitions.count())];
    let mut odd = false;
    store.visit(Space::Node, PREFIX, PREFIX_END, &mut |key, raw| {
        match (partition_of(key), decode_term(raw)) {
            (Some(at), Ok(term)) => terms
                .iter_mut()
                .skip(at)
                .take(1)
                .for_each(|slot| *slot = term),
            _ => odd = true,
        }
        ControlFlow::Continue(())
    })?;
    if odd {
        Err(StoreError::Damaged(
            "a stored coordinator term is malformed".into(),
        ))
    } else {
        Ok(terms)
    }
}

fn term_to_store_change((partition, term): &(Partition, Term)) -> Change {
    let mut key = PREFIX.to_vec();
    key.put_u16(partition.0);
    let mut value = Vec::with_capacity(16);
    value.put_u64(term.number);
    value.put_u64(term.node.0);
    Change::put(Space::Node, key, value)
}

fn partition_of(key: &[u8]) -> Option<usize> {
    let raw: [u8; 2] = key.strip_prefix(PREFIX)?.try_into().ok()?;
    Some(usize::from(u16::from_be_bytes(raw)))
}

fn decode_term(raw: &[u8]) -> Decoded<Term> {
    let mut reader = Reader::new(Bytes::copy_from_slice(raw));
    let term = Term {
        number: reader.u64()?,
        node: NodeId(reader.u64()?),
    };
    reader.finish()?;
    Ok(term)
}

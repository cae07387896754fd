//! Shortcuts from a replica to its parts.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::base::id::{Partition, Term};

impl Replica {
    /// See [`TermTable::latest`].
    pub fn term(&self, partition: Partition) -> Term {
        self.terms.latest(partition)
    }

    /// See [`TermTable::grant`].
    pub fn grant(
        &self,
        claims: &[(Partition, Term)],
    ) -> Result<(Vec<(Partition, Term)>, Ticket), Fault> {
        self.terms.grant(claims)
    }

    /// See [`TermTable::adopt`].
    pub fn adopt(&self, partition: Partition, term: Term) -> Result<Option<Ticket>, Fault> {
        self.terms.adopt(partition, term)
    }

    /// See [`Hints::keep_own`].
    pub fn keep_own(&self, owner: NodeId, delta: &Delta, now: u64) -> Result<Ticket, Fault> {
        self.hints.keep_own(owner, delta, now)
    }

    /// See [`Hints::after`].
    pub fn hints_after(
        &self,
        owner: NodeId,
        after: Option<u64>,
        limit_bytes: usize,
    ) -> Result<Vec<Hint>, Fault> {
        self.hints.after(owner, after, limit_bytes)
    }

    /// See [`Hints::forget`].
    pub fn forget_hints(&self, owner: NodeId, numbers: &[u64]) -> Result<Ticket, Fault> {
        self.hints.forget(owner, numbers)
    }

    /// See [`Hints::stats`].
    pub fn hint_stats(&self) -> BTreeMap<NodeId, HintStats> {
        self.hints.stats()
    }

    /// See [`Hints::any_in`].
    pub fn has_hints(&self, partition: Partition) -> bool {
        self.hints.any_in(partition)
    }

    /// See [`Hints::set_limit`].
    pub fn set_hint_limit(&self, bytes: u64) {
        self.hints.set_limit(bytes)
    }

    /// See [`Taps::open`].
    pub fn tap(&self, partitions: &[Partition], limit: usize) -> Arc<Tap> {
        self.taps.open(partitions, limit)
    }

    /// See [`IntakeGate::set`].
    pub fn set_intake(&self, intake: Intake, why: impl Into<String>) {
        self.intake.set(intake, why)
    }

    /// See [`IntakeGate::takes`].
    pub fn takes(&self, least: Intake) -> bool {
        self.intake.takes(least)
    }

    /// See [`IntakeGate::check_healthy`].
    pub fn check_healthy(&self) -> Result<(), Fault> {
        self.intake.check_healthy()
    }

    /// See [`IntakeGate::check_sound`].
    pub fn check_sound(&self) -> Result<(), Fault> {
        self.intake.check_sound()
    }

    /// See [`Identity::is_amnesiac`].
    pub fn is_amnesiac(&self) -> bool {
        self.identity.is_amnesiac()
    }

    /// See [`Identity::promises_synced`].
    pub fn promises_synced(&self) -> bool {
        self.identity.promises_synced()
    }

    /// See [`Identity::is_proven`].
    pub fn is_proven(&self) -> bool {
        self.identity.is_proven()
    }

    /// See [`Identity::is_doubted`].
    pub fn is_doubted(&self) -> bool {
        self.identity.is_doubted()
    }

    /// See [`Identity::is_continued`].
    pub fn is_continued(&self) -> bool {
        self.identity.is_continued()
    }

    /// See [`Identity::prove`].
    pub fn prove(&self) {
        self.identity.prove()
    }

    /// See [`Identity::take_actor`].
    pub fn take_actor(&self, fresh: ActorId, amnesiac: bool) -> Result<(), StoreError> {
        self.identity.take_actor(fresh, amnesiac)
    }

    /// See [`Identity::recovered`].
    pub fn recovered(&self) -> Result<(), StoreError> {
        self.identity.recovered()
    }

    /// See [`NewSiblings::take`].
    pub fn take_new_siblings(&self) -> Vec<(Region, Bytes)> {
        self.new_siblings.take()
    }

    /// See [`NewSiblings::note`].
    pub fn note_new_siblings(&self, region: Region, row: &Bytes) {
        self.new_siblings.note(region, row)
    }
}

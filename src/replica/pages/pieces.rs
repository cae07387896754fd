//! Stores the large values in intents as blobs. When an intent is applied, its rows refer to the same blobs, so the values are
//! not copied.

use super::blob::Blob;
use super::{LargeValueStore, may_be_paged};
use crate::intent_payload::{EvaluatedPart, encode_parts};
use redynamo_causality::StringData;
use redynamo_causality::text::LargeString;
use redynamo_model::intent::{Intent, replace_value_data, value_placeholder};
use redynamo_model::{Delta, Fault};
use redynamo_storage::{CommitTicket, DamagedPart};

impl LargeValueStore {
    /// Encodes the deltas and their large values as the payload of an intent. Blocks if it must write a blob.
    pub fn encode_intent_payload(&self, deltas: &mut [Delta]) -> Result<Vec<StringData>, Fault> {
        for delta in &mut *deltas {
            replace_value_data(delta, |row, piece| {
                let is_large = piece.as_large().is_some() || piece.len() > self.sizes.paged;
                if is_large && may_be_paged(row) {
                    self.convert_piece_for_sending(piece)
                } else {
                    Ok(None)
                }
            })?;
        }
        self.with_large_body_in_blob(Intent::encode_deltas(deltas)?)
    }

    /// Like [`Self::encode_intent_payload`], for parts whose deltas have about `bytes`. All values must be inline.
    pub fn encode_inline_parts(
        &self,
        parts: &mut [EvaluatedPart],
        bytes: usize,
    ) -> Result<Vec<StringData>, Fault> {
        self.with_large_body_in_blob(vec![encode_parts(parts, bytes, self.sizes.message).into()])
    }

    fn with_large_body_in_blob(
        &self,
        mut pieces: Vec<StringData>,
    ) -> Result<Vec<StringData>, Fault> {
        if let Some(body) = pieces
            .last_mut()
            .filter(|body| body.len() > self.sizes.message)
        {
            *body = StringData::from_source(self.get_or_write_blob(body)?);
        }
        Ok(pieces)
    }

    /// Takes a reference to each blob in an intent's payload, and returns the payload with blobs replaced by ids, for storing.
    pub(crate) fn pin_blobs_and_replace_with_ids(
        &self,
        pieces: &[StringData],
    ) -> Result<Vec<StringData>, Fault> {
        let keep = |piece: &StringData| match Blob::backing_blob_of(piece, &self.blob_store) {
            Some(blob) => {
                self.blobs.lock().add(blob.clone());
                Ok(value_placeholder(blob.id, blob.len))
            }
            None if piece.as_large().is_none() => Ok(piece.clone()),
            None => Err(Fault::Store(
                "the data of a pending transaction (intent) is missing".into(),
            )),
        };
        pieces.iter().map(keep).collect()
    }

    /// Replaces the blob ids in a stored intent's `pieces` with open handles, and increments the blobs' reference counts so that
    /// their files are kept.
    pub(crate) fn open_intent_blobs(&self, pieces: &mut [StringData]) {
        let mut blobs = self.blobs.lock();
        for piece in pieces {
            if let Some(LargeString::Lent(named)) = piece.as_large() {
                let blob =
                    blobs.add_stored_blob_reference(named.number, named.len, &self.blob_store);
                *piece = StringData::from_source(blob);
            }
        }
    }

    /// Returns the blobs of an intent that are known to be damaged.
    pub fn damaged_intent_blobs(&self, intent: &Intent) -> Vec<DamagedPart> {
        let blob_of = |piece| Blob::backing_blob_of(piece, &self.blob_store);
        let blobs = intent.pieces.iter().filter_map(blob_of);
        let parts = blobs.map(|blob| DamagedPart::Value(blob.id));
        parts.filter(|part| self.damage.has(part)).collect()
    }

    /// Releases the blobs of an intent whose deletion was submitted with `ticket`.
    pub(crate) fn release_intent_blobs(&self, pieces: &[StringData], ticket: CommitTicket) {
        let blob_of = |piece| Blob::backing_blob_of(piece, &self.blob_store);
        for blob in pieces.iter().filter_map(blob_of) {
            self.blobs.lock().release(blob.id);
            self.garbage.lock().add(vec![blob], Vec::new(), ticket);
        }
    }
}

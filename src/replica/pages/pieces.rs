//! The large pieces of intents. Each is a blob, which the intent's record keeps alive as a row does. A row takes a value's
//! blob over without a copy.

use std::sync::Arc;

use super::blob::Blob;
use super::{Pages, may_be_paged};
use crate::causality::Text;
use crate::causality::text::LargeText;
use crate::model::intent::{Intent, reference, replace_pieces};
use crate::model::{Delta, Fault};
use crate::storage::Ticket;

impl Pages {
    /// Gives the values of deltas the form in which they are sent, and returns the pieces of their intent. Blocks if one is large.
    pub fn pieces_of(&self, deltas: &mut [Delta]) -> Result<Vec<Text>, Fault> {
        for delta in &mut *deltas {
            replace_pieces(delta, |row, piece| {
                let is_large = piece.large().is_some() || piece.len() > self.sizes.paged;
                if is_large && may_be_paged(row) {
                    self.to_send(piece)
                } else {
                    Ok(None)
                }
            })?;
        }
        let mut pieces = Intent::pieces_of(deltas)?;
        if let Some(body) = pieces
            .last_mut()
            .filter(|body| body.len() > self.sizes.message)
        {
            *body = Text::open(self.blob_of(body)?);
        }
        Ok(pieces)
    }

    /// Keeps the blobs of pieces, and returns the pieces as a record names them.
    pub(in crate::replica) fn keep_pieces(&self, pieces: &[Text]) -> Result<Vec<Text>, Fault> {
        let keep = |piece: &Text| match Blob::of(piece, &self.blob_store) {
            Some(blob) => {
                self.blobs.lock().add(blob.clone());
                Ok(reference(blob.id, blob.len))
            }
            None if piece.large().is_none() => Ok(piece.clone()),
            None => Err(Fault::Store("the bytes of an intent are missing".into())),
        };
        pieces.iter().map(keep).collect()
    }

    /// Keeps and opens the blobs that a stored record names.
    pub(in crate::replica) fn open_pieces(&self, pieces: &mut [Text]) {
        let mut blobs = self.blobs.lock();
        for piece in pieces {
            if let Some(LargeText::Lent(named)) = piece.large() {
                let unknown = |_| {
                    Arc::new(Blob {
                        id: named.number,
                        len: named.len,
                        store: self.blob_store.clone(),
                    })
                };
                let blob = blobs.get(named.number).unwrap_or_else(unknown);
                blobs.add(blob.clone());
                *piece = Text::open(blob);
            }
        }
    }

    /// Releases the blobs of a record that `ticket` removes.
    pub(in crate::replica) fn release_pieces(&self, pieces: &[Text], ticket: Ticket) {
        for blob in pieces
            .iter()
            .filter_map(|piece| Blob::of(piece, &self.blob_store))
        {
            self.blobs.lock().release(blob.id);
            self.garbage.lock().note(vec![blob], Vec::new(), ticket);
        }
    }
}

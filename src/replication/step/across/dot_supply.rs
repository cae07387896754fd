//! How one try at a step gets its dots. See rule 28 (early dots).

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DotSupply {
    /// Dots come with the rows, as many as the tasks' arguments suggest.
    Guessed,
    /// Dots come with the rows, and the step has locked keys because earlier rounds used them.
    Predicted,
    /// Dots take a round trip of their own, which also confirms the reads. It is still due.
    Unconfirmed,
    /// That round trip has been made since the step locked its last key.
    Confirmed,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum DotEvent {
    KeyPredicted,
    KeyAdded,
    /// A participant has sent rows without the dots that it was asked for.
    DotsWithheld,
    ReadsConfirmed,
}

impl DotSupply {
    pub(super) fn comes_with_rows(self) -> bool {
        matches!(self, DotSupply::Guessed | DotSupply::Predicted)
    }

    pub(super) fn advance(&mut self, event: DotEvent) {
        use DotSupply::{Confirmed, Guessed, Predicted, Unconfirmed};
        *self = match (*self, event) {
            (Guessed, DotEvent::KeyPredicted) => Predicted,
            (Guessed | Predicted, DotEvent::DotsWithheld) | (Confirmed, DotEvent::KeyAdded) => {
                Unconfirmed
            }
            (Unconfirmed, DotEvent::ReadsConfirmed) => Confirmed,
            (same, _) => same,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::DotEvent::{DotsWithheld, KeyAdded, KeyPredicted, ReadsConfirmed};
    use super::DotSupply::{Confirmed, Guessed, Predicted, Unconfirmed};

    #[test]
    fn early_dots_are_given_up_for_good_and_each_new_key_needs_a_confirmation() {
        let events = [KeyPredicted, KeyAdded, DotsWithheld, ReadsConfirmed];
        for (before, expected) in [
            (Guessed, [Predicted, Guessed, Unconfirmed, Guessed]),
            (Predicted, [Predicted, Predicted, Unconfirmed, Predicted]),
            (
                Unconfirmed,
                [Unconfirmed, Unconfirmed, Unconfirmed, Confirmed],
            ),
            (Confirmed, [Confirmed, Unconfirmed, Confirmed, Confirmed]),
        ] {
            let after = events.map(|event| {
                let mut supply = before;
                supply.advance(event);
                supply
            });
            assert_eq!(after, expected, "{before:?}");
        }
    }
}

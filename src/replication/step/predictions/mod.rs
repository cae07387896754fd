//! What a runner remembers from earlier steps across coordinators, to save later ones round trips. A wrong prediction only costs
//! time.
//!
//! A prediction stays only while a measurement shows its gain. `tests/sim/predictions.rs` runs each load on five simulated nodes,
//! where a message takes 1 ms, prints its cost, and fails if the gain is lost. For "without", that one prediction recorded nothing.
//! Times are those of the whole load, divided by its script calls.
//!
//! | file | predicts | load | a call without | with |
//! |---|---|---|---|---|
//! | [`footprints`] | a round's keys and dots | a queue of numbered jobs | 11.5 ms, 18.9 requests | 9.0 ms, 20.2 requests |
//! | [`derived_keys`] | `job:7:lock` from `job:7` | one client finishes jobs out of order | 10.8 ms | 8.3 ms |
//! | [`kept_rows`] | the elements of hot keys | one client changes five collections | 11.6 ms, 44 rows | 10.7 ms, 15 rows |
//! | [`shared_runners`] | where steps will contend | twelve clients on three nodes share a key | 1.8 ms | 0.7 ms |

pub(super) mod derived_keys;
pub(super) mod footprints;
pub(super) mod kept_rows;
pub(super) mod shared_runners;

#[derive(Default)]
pub(super) struct Predictions {
    pub(super) footprints: footprints::Footprints,
    pub(super) derived_keys: derived_keys::DerivedKeys,
    pub(super) kept_keys: kept_rows::KeptKeys,
    pub(super) contended_keys: shared_runners::ContendedKeys,
}

//! How a script or transaction gets the replies to commands that cannot run on a draft, such as `INFO`.

use super::call::Call;
use super::errors::Answer;
use redynamo_model::{Draft, Fault};

/// Answers a step's questions to its client's node. An evaluation cannot wait, so it may fail with
/// [`OtherRegion`](super::outcome::Obstacle::OtherRegion), and is then repeated once the answers are known.
pub trait Questions: Send + Sync {
    fn begin_evaluation(&self, draft: &mut Draft);

    fn answer(&self, call: &Call, draft: &mut Draft) -> Answer;

    /// Ends an evaluation. If one of its answers was a guess, or may be outdated, it must have no effect.
    fn may_commit(&self, draft: &mut Draft) -> Result<bool, Fault>;
}

//! The wording of a message that another process has to recognize.
//!
//! Where only a text can travel, the sender writes it and the receiver reads it by the same [`Wording`], so the two cannot
//! drift apart.

use std::fmt::Display;

/// A message in which one `{}` may stand for a detail.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wording(pub(crate) &'static str);

impl Wording {
    /// Returns the message with `detail` substituted for its `{}`, if it has one.
    pub(crate) fn with(self, detail: impl Display) -> String {
        match self.0.split_once("{}") {
            Some((before, after)) => format!("{before}{detail}{after}"),
            None => self.0.to_owned(),
        }
    }

    /// If `text` matches this template, returns the part that matches `{}`; empty for a template without one.
    pub(crate) fn detail_of(self, text: &str) -> Option<&str> {
        match self.0.split_once("{}") {
            Some((before, after)) => text.strip_prefix(before)?.strip_suffix(after),
            None => (text == self.0).then_some(""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_message_is_recognized() {
        let open = Wording("node {} is down");
        assert_eq!(open.detail_of(&open.with("{}")), Some("{}"));
        for other in ["node is down", "no node a is down", "node a is down now"] {
            assert_eq!(open.detail_of(other), None, "{other}");
        }
        let fixed = Wording("stopping");
        assert_eq!(fixed.detail_of(&fixed.with("unused")), Some(""));
        assert_eq!(fixed.detail_of("stopping soon"), None);
    }
}
